"""Choose a run's settings from the job, so that it reaches a given loss soonest.

``timing`` forecasts how long a schedule takes, ``learning`` how much its steps are worth, and
``plan`` searches for the best one. With the codecs of ``codecs.PLANNED``, nothing imports torch.
"""
