"""The table of statement kinds."""

from torchbft.protocols.round import state

CONVICTABLE = state.CONVICTABLE
