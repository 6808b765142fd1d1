"""For ``torchbft doctor``: dial as the node will, and name the hop that fails."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence

from torchbft.cli.check_result import FAIL, OK, WARN, CheckResult
from torchbft.net import proxy
from torchbft.net.ports import format_address
from torchbft.net.relay.client import RelayClient, RelayRejectedError
from torchbft.net.relay.messages import RelayResult
from torchbft.net.routes import DIRECT, PROXIED, Routes
from torchbft.net.sockets import AttemptsError, describe_failure
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.relay_url import relay_address
from torchbft.primitives.runspec import EngineName, Member, RunSpec


def check_relays(run: RunSpec, identity: SigningKey) -> list[CheckResult]:
    """Ask each relay whether it serves this member. One that works is enough."""
    relays = Routes(identity, run.relays).relays

    async def test(relay: RelayClient) -> float | proxy.HopError:
        try:
            return await relay.test(run)
        except proxy.HopError as error:
            return error

    async def test_all() -> list[float | proxy.HopError]:
        return await asyncio.gather(*map(test, relays))

    outcomes = asyncio.run(test_all())
    has_spare = any(isinstance(outcome, float) for outcome in outcomes)
    is_newcomer = all(member.identity != identity.public.hex() for member in run.members)
    results = []
    for relay, outcome in zip(relays, outcomes, strict=True):
        check = f"relay {relay.url}"
        if isinstance(outcome, proxy.HopError):
            detail = str(outcome).removeprefix(f"{check}: ")
            is_expected = is_newcomer and getattr(outcome, "result", None) == RelayResult.NOT_SERVED
            results.append(
                CheckResult(check, WARN if has_spare or is_expected else FAIL, detail, outcome.hint)
            )
            continue
        through = proxy.proxy_for(*relay_address(relay.url))
        route = f"through the {proxy.describe_proxy(through)}" if through else DIRECT
        detail = f"serves this member; reached {route}, round trip {1000 * outcome:.0f} ms"
        results.append(CheckResult(check, OK, detail))
    return results


def check_reachability(
    others: Sequence[Member],
    engine: EngineName = "embedded",
    identity: SigningKey | None = None,
    relays: Sequence[str] = (),
) -> list[CheckResult]:
    """Connect in parallel to each other member's node and, if it needs one, its CometBFT port."""
    others = [member for member in others if relays or not member.is_behind_nat]
    targets = [(f"reach {member.name}", member, member.port) for member in others]
    if engine == "cometbft" and not relays:
        voters = (member for member in others if member.validator)
        targets += [(f"reach {m.name}'s CometBFT", m, m.ledger_address[1]) for m in voters]
    routes = Routes(identity or SigningKey.generate(), relays)

    async def reach_all() -> list[CheckResult]:
        try:
            return await asyncio.gather(*(_reach(routes, *target) for target in targets))
        finally:
            await routes.close()

    return asyncio.run(reach_all())


async def _reach(routes: Routes, check: str, member: Member, port: int) -> CheckResult:
    public = bytes.fromhex(member.identity)
    address = format_address(member.host, port)
    try:
        async with routes.connect(member.host, port, public, service=0) as sock:
            sock.close()
    except OSError as failure:
        return _unreachable(check, f"{address}: " if member.host else "", failure)
    route = routes.taken[public]
    ways = {DIRECT: f"to {address}", PROXIED: f"to {address} {PROXIED}"}
    return CheckResult(check, OK, f"connected {ways.get(route, f'through the relay {route}')}")


def _unreachable(check: str, where: str, failure: OSError) -> CheckResult:
    errors = failure.errors if isinstance(failure, AttemptsError) else [failure]
    detail = where + describe_failure(failure)
    if any(isinstance(error, ConnectionRefusedError | RelayRejectedError) for error in errors):
        return CheckResult(check, WARN, f"{detail}; the node has not started or has finished")
    hint = "open the port in the firewall, or fix the host and port in the run file"
    if isinstance(failure, socket.gaierror):
        hint = "fix the host in the run file"
    return CheckResult(check, FAIL, detail, proxy.hop_hint(failure) or hint)
