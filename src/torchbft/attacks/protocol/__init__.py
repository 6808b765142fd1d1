"""Protocol attacks: peers that follow most of the protocol and violate one part of it."""
