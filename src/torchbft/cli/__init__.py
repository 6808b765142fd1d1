"""The ``torchbft`` command line.

Results go to stdout; progress, warnings and errors go to stderr. Every command accepts ``--json``.
"""
