from trainer_fixtures import close_abandoned_loops, few_rereads, model, points  # noqa: F401
