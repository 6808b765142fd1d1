"""Pin a task or a file of weights in a run file."""
