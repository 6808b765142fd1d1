"""Search all memberships breadth-first, and check the invariants of ``together.next_members``.

A membership is a sorted string with one letter for each member's kind. An edge is a round with one
or two actions, in either order. The run has a committee, stake on a chain, and the rule Krum, which
works with three contributors or six, but not with those in between.
"""

from collections import deque
from functools import cache
from itertools import combinations, permutations

from msgspec.structs import replace

from torchbft.features.credit.ledger import deposits, staking
from torchbft.features.credit.ledger.accounts import Account, Accounts
from torchbft.features.credit.ledger.records import Newcomer
from torchbft.primitives.chain_settings import Chain
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import LATEST_VERSION, Aggregation
from torchbft.protocols.peer import create_application
from torchbft.protocols.round.ledger.changes import Remove, Replace
from torchbft.protocols.round.ledger.membership import succession
from torchbft.protocols.round.ledger.state import Guest, Guests, LedgerMember, with_extension
from torchbft.runfile import continuation
from torchbft.sim.round import harness

KINDS = {  # power, contributor, validator
    "b": (1, True, True),
    "c": (1, True, False),
    "g": (1, True, False),  # a guest
    "h": (3, True, True),
    "v": (2, False, True),
}
FORMER = "b-former"
RUN = replace(
    harness.simulated_run("abcdef", rounds=9, version=LATEST_VERSION),
    aggregation=Aggregation(rule="krum", aggregate_bits=4),
    stake=Stake(on_chain=True, admission="stake"),
    chain=Chain(chain_id=1),
)
GENESIS = create_application(RUN).state


@cache
def admission(name, keys=""):
    identity, key = harness.identity_of(name + keys), harness.key_of(name + keys)
    body = harness.voted_body(RUN.run_id, name, key.public)
    certificate = identity.sign(harness.VOTED_DOMAIN, body)
    return harness.Admit(name, identity.public, key.public, certificate, "", 0, *KINDS[name[0]])


def names_of(kinds):
    return [f"{kind}{kinds[:index].count(kind)}" for index, kind in enumerate(kinds)]


def ledger_with(kinds):
    names = names_of(kinds)
    entries = map(admission, names)
    members = [LedgerMember(x.name, x.identity, x.voting, *KINDS[x.name[0]]) for x in entries]
    former = LedgerMember(FORMER, admission(FORMER).identity, bytes(32), 1, False, False, left=True)
    state = replace(GENESIS, members=(former, *members))
    owners = [*names, FORMER, *(f"{kind}-new{index}" for kind in KINDS for index in "01")]
    funds = Accounts().put(*(Account(admission(name).identity, name.encode()) for name in owners))
    guests = Guests(tuple(Guest(name) for name in names if name[0] == "g"))
    return with_extension(staking.update_stake(state, funds=funds), guests)


def rounds_from(kinds):
    """Members of a kind are alike, so the second one acts only after the first."""
    actions = [("admit", FORMER), ("slash", FORMER)]
    for kind in KINDS:
        verb = "apply" if kind == "g" else "admit"
        actions += [(verb, f"{kind}-new{index}") for index in "01"]
    for name in (name for name in names_of(kinds) if name[-1] in "01"):
        actions += [("remove", name), ("slash" if KINDS[name[0]][2] else "leave", name)]
    actions.append(("replace", names_of(kinds)[0]))
    for chosen in (*permutations(actions, 1), *permutations(actions, 2)):
        first = chosen[0][1]
        if all(name[-1] != "1" or first == name[:-1] + "0" for _, name in chosen):
            yield chosen


def act(state, verb, name):
    """Return the state after an action, and the change that it asks for, if any."""
    if verb == "slash":
        return deposits._slash(state, name.encode())[0], None
    if verb == "leave":
        return staking.start_leaving(state, name), Remove(name)
    if verb == "apply":
        waiting = (*staking.stake_state(state).newcomers, Newcomer(admission(name), 1))
        return staking.update_stake(state, newcomers=waiting), admission(name)
    change = Remove(name) if verb == "remove" else admission(name)
    if verb == "replace":
        change = Replace(admission(name, "/successor"))
    if succession.vote_error(state, change):
        return state, None
    return replace(state, passed=(*state.passed, change)), change


@cache
def shortages(kinds):
    """Name what a membership lacks, without using the code under test."""
    members = [KINDS[kind] for kind in kinds if kind != "g"]
    n = sum(trains for _, trains, _ in members)
    f = max(n - 1, 0) // 3
    total = sum(power for power, _, votes in members if votes)
    committee = [power for power, trains, votes in members if trains and votes]
    halves = combinations(committee, (len(committee) + 1) // 2)
    lacks = {
        "validators": not total,
        "contributors": n - f < 2 * f + 3,
        "committee": not committee or any(3 * sum(half) < total for half in halves),
    }
    return {name for name, is_lacking in lacks.items() if is_lacking}


def kinds_of(names):
    return "".join(sorted(name[0] for name in names))


def play_round(kinds, state, actions):
    """Return the next membership, and the invariants that the round breaks."""
    asked = set()
    for action in actions:
        state, change = act(state, *action)
        asked.add(change)
    roster, made, rejected = succession.next_members(state)
    seated = {x.name: x.identity.hex() for x in roster.members if not (x.left or x.convicted)}
    slashed = {name for verb, name in actions if verb == "slash"}
    unslashed = kinds_of({*names_of(kinds)} - slashed)
    last_made = {change.name: change for change in made if change.name not in slashed}
    leavers = {name for verb, name in actions if verb == "leave" and name[0] == "g"}
    founders = {x.name: x.identity for x in continuation.final_members(RUN, state)}
    is_broken = {
        "accounted": {*made, *dict(rejected)} != asked - {None},
        "made": any((x.name in seated) == isinstance(x, Remove) for x in last_made.values()),
        "short": shortages(kinds_of(seated)) - shortages(unslashed),
        "guest kept": leavers & {*seated} and "validators" not in shortages(unslashed),
        "slashed": slashed & {*seated},
        "continued": founders != {name: key for name, key in seated.items() if name[0] != "g"},
    }
    return kinds_of(seated), [name for name, value in is_broken.items() if value]


def violations(most, voted_edges):
    """Yield (invariant, membership, actions). Fills in where votes lead from each membership."""
    queue = deque(["bbb"])
    voted_edges["bbb"] = set()
    while queue:
        kinds = queue.popleft()
        state = ledger_with(kinds)
        for actions in rounds_from(kinds):
            after, broken = play_round(kinds, state, actions)
            yield from ((name, kinds, actions) for name in broken)
            if all(verb in ("admit", "remove") for verb, _ in actions):
                voted_edges[kinds].add(after)
            has_voters = "validators" not in shortages(after)
            if after not in voted_edges and len(after) <= most and has_voters:
                voted_edges[after] = set()
                queue.append(after)
    stuck = {*filter(shortages, voted_edges)}
    while freed := {kinds for kinds in stuck if (voted_edges[kinds] & {*voted_edges}) - stuck}:
        stuck -= freed
    yield from (("stuck", kinds, ()) for kinds in sorted(stuck))
