"""A round's updates as the matrix that a rule reads, with one row for each update."""
