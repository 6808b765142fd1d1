"""A Byzantine fault-tolerant backend for ``torch.distributed``."""
