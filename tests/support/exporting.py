"""The inputs on which an exported model is compared with the trained one."""

import torch

TOKENS = torch.randint(1, 300, (8, 12), generator=torch.Generator().manual_seed(0))


def outputs(model):
    with torch.no_grad():
        result = model.eval()(TOKENS)
    return getattr(result, "logits", result)
