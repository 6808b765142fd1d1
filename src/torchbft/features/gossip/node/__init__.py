"""The node of a gossip run: ``host`` runs the gossip rounds, and ``closing`` the ledgered one."""
