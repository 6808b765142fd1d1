"""Which samples a member reads in a round, and how."""
