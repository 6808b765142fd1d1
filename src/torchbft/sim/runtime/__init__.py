"""The deterministic runtime under every simulation: clock, network, disks and fault injection."""
