"""A whole optional feature, outside the package: a member counts once it has answered a roll call.

It is enabled by a run's name, where a real feature has a key in the run file.
"""

from dataclasses import dataclass, field

from msgspec.structs import replace

from torchbft.node.feature_service import FeatureService
from torchbft.primitives.effects import Effect
from torchbft.primitives.features import Conflict, Feature
from torchbft.primitives.formats import Format
from torchbft.primitives.wire import Wire
from torchbft.protocols.round.ledger import rules
from torchbft.protocols.round.ledger.messages import Statement
from torchbft.protocols.round.ledger.state import extension, with_extension
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.pytorch.extensions.base import TrainerExtension
from torchbft.sim.round.harness import FeaturePart
from torchbft.verify.feature_log import FeatureLog

NAME = "roll-call"
SHY = ("d", "peer-d")
"""These members never answer."""


class RollCall(Wire, frozen=True, tag="roll-call"):
    """The settings in the genesis."""


class Answers(Wire, frozen=True, tag="answers"):
    """The feature's part of the ledger state."""

    names: tuple[str, ...] = ()


class Present(Statement, frozen=True, tag="present"):
    pass


@dataclass(frozen=True)
class Answered:
    name: str


@dataclass(frozen=True)
class Call(Effect):
    """The role asks its host whether to answer."""


@dataclass(frozen=True)
class Here:
    """The host's reply."""


def answered(state):
    return extension(state, Answers).names


def apply(present, state):
    answers = Answers(tuple(sorted({*answered(state), present.author})))
    return with_extension(state, answers), [Answered(present.author)]


def restrictions(state):
    for member in state.members:
        if member.name not in answered(state):
            denied = rules.Right.AGGREGATED | rules.Right.PAID
            yield rules.Restriction(member.name, denied, "suspended", "it missed the roll call")


RULES = rules.FeatureRules(
    settings=(RollCall,),
    from_run=lambda run: [RollCall()],
    extensions=(Answers,),
    statements={Present: rules.feature_statement(rules.Role.CONTRIBUTOR, lambda *_: None, apply)},
    follows_secrets=False,
    restrictions=restrictions,
    summary=lambda state: {"answered": answered(state)},
    notice=lambda event: f"{event.name} is here" if isinstance(event, Answered) else "",
)


class Role(FeatureRole):
    inputs = (Here,)

    def step(self, state, applied, now):
        is_due = applied is not None and self._ctx.me not in answered(state)
        return [Call()] if is_due and self._ctx.once("call", state.current.number) else []

    def on_input(self, event, state, now):
        return self._ctx.log.sign(Present(*self._ctx.header(state.current.number)))


class Service(FeatureService):
    def handlers(self):
        return {Call: lambda call: self._node.me in SHY or self._node.effects.feed(Here())}


class Extension(TrainerExtension):
    batches = []  # noqa: RUF012

    def wrap_step(self, step):
        return lambda batch, **where: self.batches.append(where) or step(batch, **where)


@dataclass
class Log(FeatureLog):
    names: list = field(default_factory=list)

    def on_event(self, event, state, place):
        self.names += [event.name] if isinstance(event, Answered) else []

    def summaries(self, state):
        return {"roll_call": sorted(set(self.names))}


class Part(FeaturePart):
    @staticmethod
    def enable(run, random):
        return replace(run, name=NAME)

    def on_effect(self, peer, effect):
        if isinstance(effect, Call) and peer not in SHY:
            cluster = self.harness.cluster
            cluster.call_later(peer, 0.0, lambda: cluster.feed(peer, Here()))
        return isinstance(effect, Call)


ROLL_CALL = Feature(
    "roll_call",
    "the roll call",
    lambda run: run.name == NAME,
    needs=Format.has_extensions,
    conflicts=(Conflict("overlap", "it is only a toy", code="toy"),),
    parts={
        "ledger": RULES,
        "role": Role,
        "node": Service,
        "trainer": Extension,
        "verifier": Log,
        "simulator": Part,
    },
)
