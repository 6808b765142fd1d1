"""Optimizers that keep state, or copies of the weights, in every place that real ones do."""

import pytest
import torch
from torch.optim import SGD, AdamW, Optimizer


class MasterSGD(Optimizer):
    """Float32 weights in its state, under a name that does not give them away."""

    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                wide = self.state[p].setdefault("wide", p.to(torch.float32, copy=True))
                p.copy_(wide.sub_(p.grad.float(), alpha=group["lr"]))


class EagerMasterSGD(MasterSGD):
    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, lr)
        for p in self.param_groups[0]["params"]:
            self.state[p]["wide"] = p.detach().to(torch.float32, copy=True)


class KahanSGD(MasterSGD):
    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            lost = self.state[p].setdefault("compensation", torch.zeros_like(p))
            before = p.clone()
            p.add_(lost.sub_(p.grad, alpha=self.param_groups[0]["lr"]))
            lost.add_(before.sub_(p))


class Delegate:
    """Not an ``Optimizer``. It has slots, and holds its optimizers in nested containers."""

    __slots__ = ("held",)

    def __init__(self, *optimizers):
        self.held = {"all": [tuple(optimizers)]}

    @property
    def param_groups(self):
        return [group for each in self.held["all"][0] for group in each.param_groups]

    @property
    def state(self):
        return self.held["all"][0][0].state

    def zero_grad(self, set_to_none=True):
        for each in self.held["all"][0]:
            each.zero_grad()

    def step(self):
        for each in self.held["all"][0]:
            each.step()


class MixedPrecision(Delegate):
    """Steps float32 copies of the parameters, and shows only their groups."""

    def __init__(self, parameters, lr=0.05, kind=SGD):
        self.narrow = list(parameters)
        self.wide = [p.detach().float().requires_grad_() for p in self.narrow]
        super().__init__(kind(self.wide, lr=lr))

    @torch.no_grad()
    def step(self):
        for p, wide in zip(self.narrow, self.wide, strict=True):
            wide.grad, p.grad = p.grad.float(), None
        super().step()
        for p, wide in zip(self.narrow, self.wide, strict=True):
            p.copy_(wide)


class Lookahead(Delegate):
    """Its weights and its counter are attributes."""

    def __init__(self, parameters):
        self.fast, self.count = list(parameters), 0
        self.anchors = [p.detach().clone() for p in self.fast]
        super().__init__(AdamW(self.fast, lr=0.02))

    @torch.no_grad()
    def step(self):
        super().step()
        self.count += 1
        if self.count % 3 == 0:
            for p, anchor in zip(self.fast, self.anchors, strict=True):
                p.copy_(anchor.lerp_(p, 0.5))


class Nested(SGD):
    """Keeps nested state, state of no parameter, and state in its group."""

    def __init__(self, parameters):
        super().__init__(parameters, lr=0.05)

    @torch.no_grad()
    def step(self):
        group = self.param_groups[0]
        group["calls"] = group.get("calls", 0) + 1
        self.state["limits"] = (float("inf"), None, "norm")
        for p in group["params"]:
            recent = self.state[p].setdefault("history", {"recent": []})["recent"]
            recent[:] = [*recent[-2:], p.grad.clone()]
            p.sub_(sum(recent), alpha=group["lr"] / group["calls"])


def two_optimizers(parameters):
    first, *rest = parameters
    return Delegate(SGD([first], lr=0.05, momentum=0.9), AdamW(rest, lr=0.02))


def schedule_free(name, parameters):
    package = pytest.importorskip("schedulefree")
    if "Wrapper" in name:
        optimizer = getattr(package, name)(SGD(parameters, lr=0.1))
    else:
        optimizer = getattr(package, name)(parameters, lr=0.05)
    optimizer.train()
    return optimizer


SCHEDULE_FREE = (
    *("AdamWScheduleFree", "SGDScheduleFree", "AdamWScheduleFreeReference", "ScheduleFreeWrapper"),
)
HALF_PRECISION = {
    "master": MasterSGD,
    "eager master": EagerMasterSGD,
    "wrapped master": MixedPrecision,
    "kahan": KahanSGD,
}
OPTIMIZERS = {
    "adamw": lambda p: AdamW(p, lr=0.02),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.05),
    "nested": Nested,
    "two": two_optimizers,
    "lookahead": Lookahead,
    **HALF_PRECISION,
    "wrapped adamw": lambda p: MixedPrecision(p, 0.02, AdamW),
    **{name: lambda p, name=name: schedule_free(name, p) for name in SCHEDULE_FREE},
}


def dtype_for(kind):
    return torch.bfloat16 if kind in (*HALF_PRECISION, "wrapped adamw") else torch.float32
