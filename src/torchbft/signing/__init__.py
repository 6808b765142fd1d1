"""How members come to sign one run file: what they read, what is pinned, and whom they ask.

``invitation/`` founds or joins a run, and ``continuation/`` derives one from a finished run. The
commands only parse options for these.
"""
