"""Present the traces of a run directory as a live terminal view or an HTML report."""
