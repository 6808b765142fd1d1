"""One CometBFT below one peer: home folder, process, signer and RPC put together.

The application must be served at ``application`` before ``start``; everything else is done here.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from torchbft.cometbft.address_book import AddressBook, PeerAddress, site_of
from torchbft.cometbft.binary import find_binary
from torchbft.cometbft.config import listening_place, settings
from torchbft.cometbft.genesis import chain_id, peer_address
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.privval.key_schedule import KeySchedule
from torchbft.cometbft.privval.server import SignerServer
from torchbft.cometbft.privval.sign_state import SignState, state_path
from torchbft.cometbft.process import EngineProcess, Notice
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.cometbft.sync.state_sync import ATTEMPT_SECONDS, Joining, Members, TrustedHead
from torchbft.cometbft.tcp_user_timeout import bound_silence
from torchbft.net import clock_skew as clock
from torchbft.net.ports import listening_sockets
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import ConfigError, HaltError, StorageError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec, connection_id, connection_key
from torchbft.storage.keystore import member_entry
from torchbft.storage.wal import MAGIC

POLL_SECONDS = 0.05
"""Between questions whether a starting engine answers; it takes a second or two."""
READY_SECONDS = 60.0
"""For ``ready``: replaying a long chain takes longer, and may be awaited again."""
WATCH_SECONDS = 1.0
"""Between looks at an engine's connections."""
SILENT = 30.0
"""Seconds without an answer of an engine that answered before; one that replays does not yet."""
UNCONNECTED_SECONDS = 12.0
"""An engine that does not reach reachable members for so long is started again: in the first two
minutes it dials every 5 to 8 s by itself, then it backs off to hours, and then gives up."""
MAX_UNCONNECTED_SECONDS = 240.0
"""Doubled with each restart that did not help, up to here."""
DIAL_SECONDS = 3.0
"""Between attempts to have members dialled: those admitted since its start the engine would not
dial, and others it gives up one day."""
LEAVE_SECONDS, TURN_SECONDS = 30.0, 8.0
"""An engine lets go of a former member, which has so long to end by itself, only when it is started
again. The members do so one after the other, so that a quorum stays up."""
OLD_KEY_SECONDS = 20.0
"""For so long an engine may vote with a key that is no longer due: it asks after each height that
it decides itself, but not after those that it only fetched."""
PROBE_SECONDS = 1.0
"""For one connection to a member: a handshake round the globe takes a third of a second."""
PROBES = 3
"""The fastest counts: what a busy machine adds is not the network's."""


CLOCK_SECONDS = 30.0
"""Between looks at the others' clocks; ours may be set while we run."""


class CometBftEngine:
    """CometBFT of member ``me``, in ``folder`` (the peer's).

    voting: the member's first voting key; rotated: those that came later. height: of the last block
    that the application committed. roster: whose engines belong to the run now. reachable: names of
    the members that the control channel reaches now. listen: where the engine listens instead of
    the roster's place. metrics_port: of its own Prometheus metrics on loopback, 0 for none.
    application: one of the engine's own instead of ours, as ``kvstore``. members: whom to ask when
    this engine has no chain; None fetches all blocks. head: a block to trust then.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerId,
        folder: Path,
        *,
        identity: SigningKey,
        voting: SigningKey,
        notice: Notice,
        rotated: Callable[[], Iterable[SigningKey]] = tuple,
        height: Callable[[], int] = lambda: 0,
        roster: Callable[[], AddressBook] | None = None,
        reachable: Callable[[], Collection[str]] | None = None,
        listen: tuple[str, int] | None = None,
        metrics_port: int = 0,
        application: str = "",
        members: Members | None = None,
        head: TrustedHead | None = None,
    ) -> None:
        own = member_entry(run, folder, me)
        if connection_id(identity) != own.ledger_id:
            raise ConfigError(
                f"the ledger_id of {me!r} is not that of its identity key",
                where="run file",
                hint="let the member make its entry anew: torchbft init, then torchbft request",
            )
        self._run, self._me, self._notice = run, me, notice
        self._identity, self._connection = identity, connection_key(identity)
        self._voting, self._rotated, self._height = voting, rotated, height
        self._own = site_of(own, votes=False)
        self._roster = roster or (lambda: AddressBook.of(run))
        self._reachable, self._listen, self._metrics = reachable, listen, metrics_port
        self._other_application = application
        self.home = CometBftHome(folder / HOME_DIRNAME)
        self._sockets = self.home.sockets()
        self.abci_socket = self._sockets.application
        """Path of the unix socket on which the application is to be served."""
        self.rpc = RpcClient(self._sockets.rpc)
        self._joining = (
            Joining(run, me, self.home, members, notice, self._pass_over, head)
            if members is not None
            else None
        )
        self._terms: KeySchedule | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._process = EngineProcess(self._prepare, self.home.folder, notice, height)
        self._patience = UNCONNECTED_SECONDS
        self._dialled = 0.0
        self._expected: frozenset[str] = frozenset()
        """Ids that this engine lets in."""
        self._left_since: float | None = None
        """When the engine was seen connected with a former member."""
        self._old_since: float | None = None
        """When it was found to vote with a key that is no longer due."""
        chain_log = folder / CHAIN_LOG
        self._lived = chain_log.exists() and chain_log.stat().st_size > len(MAGIC)
        """Whether an engine of this member had blocks before: then its key has signed."""

    @property
    def process(self) -> EngineProcess:
        """The child: its pid, its restarts, and the future ``failed``."""
        return self._process

    async def start(self) -> None:
        """Start the engine and all that belongs to it. Raises ConfigError, StorageError, and
        HaltError for a clock that is off."""
        self._binary = find_binary()
        await self._check_port()
        await self._check_clock()
        terms = self._open_terms()
        try:
            await self._process.start()
        except BaseException:
            terms.close()
            raise
        server = SignerServer(self._sockets.signer, terms, self.rpc.commit, self._notice)
        work = (server.run(), self._watch(), self._watch_clock(), self._watch_snapshot())
        self._tasks = [asyncio.create_task(each) for each in work]

    async def _check_port(self) -> None:
        """Raise ConfigError, which names the holder, where the engine could only end again."""
        host, port = self._listen or listening_place(self._now(), self._me)
        for sock in await listening_sockets(host, port):
            sock.close()

    async def _check_clock(self) -> None:
        """Raise HaltError if the other members' clocks say that ours is off."""
        roster = self._now()
        others = [site for site in roster.voters if site.name != self._me]
        found = await clock.read_clocks(others, self._run.run_id, self._identity)
        off = clock.estimate_skew(found, roster.faults.f)
        if off is not None:
            raise HaltError(
                f"this machine's clock is {clock.describe_skew(off)}",
                where="ledger",
                hint="set it (timedatectl set-ntp true) and start again: blocks carry their time",
            )

    async def _watch_clock(self) -> None:
        while True:
            await asyncio.sleep(CLOCK_SECONDS)
            try:
                await self._check_clock()
            except HaltError as error:
                self._process.fail(error)
                return

    async def ready(self, seconds: float = READY_SECONDS) -> None:
        """Wait until the engine answers calls. Raises RpcError after ``seconds``, HaltError."""
        until = asyncio.get_running_loop().time() + seconds
        while True:
            if self._process.failed.done():
                self._process.failed.result()
            try:
                await self.rpc.status()
                return
            except RpcError:
                if asyncio.get_running_loop().time() > until:
                    raise
            await asyncio.sleep(POLL_SECONDS)

    async def stop(self) -> None:
        """End the engine, then its signer. Leaves no process behind. May be called twice."""
        await self._process.stop()
        for task in self._tasks:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        self._tasks = []
        if self._joining is not None:
            await self._joining.close()
        if self._terms is not None:
            self._terms.close()
        self.remove_sockets()

    def remove_sockets(self) -> None:
        """Leave no socket behind: after ``stop``, and once the application is not served."""
        self.home.remove_sockets()

    def _pass_over(self, height: int) -> None:
        if self._terms is not None:
            self._terms.pass_over(height)

    def follow(self, height: int, updates: Iterable[ValidatorUpdate]) -> None:
        """Take in changes of the validators in a decided block, before it is committed: a key of
        ours that is new votes from where they are in force. Raises StorageError."""
        if self._terms is not None:
            self._terms.follow(height, updates)

    def _open_terms(self) -> KeySchedule:
        """The voting keys by height. The first one's signing state is made where this member's
        engine was never prepared. Raises StorageError if the state of the key that is due is lost,
        unless another one waits to take its place."""
        path, chain = state_path(self.home.folder, self._voting.public), chain_id(self._run)
        if self.home.is_fresh and not path.exists() and not self._lived:
            self.home.make()
            SignState.create(path, self._voting.public, chain)
        terms = KeySchedule(self.home.folder, chain, self._voting, self._rotated, self._height)
        try:
            terms.at(self._height() + 1)
        except StorageError as error:
            if not terms.waiting():
                raise
            self._notice(f"nothing is signed until the members have rotated this key: {error}")
        self._terms = terms
        return terms

    def _now(self) -> AddressBook:
        """Whose engines belong to the run now, and this one, which may come before it is admitted
        or its blocks are there."""
        roster = self._roster()
        return roster if roster.site(self._me) else AddressBook((*roster.sites, self._own))

    async def _prepare(self) -> list[str]:
        """Write what the engine reads at its start; returns its command."""
        roster = self._now()
        measured = await round_trip(roster, self._me)
        chosen = settings(
            self._run,
            self._me,
            self._sockets,
            round_trip=measured,
            listen=self._listen,
            metrics_port=self._metrics,
            application=self._other_application,
            state_sync=await self._joining.plan() if self._joining is not None else None,
            roster=roster,
        )
        self.home.prepare(self._run, self._connection, chosen)
        self._expected = roster.ids
        for left in (self._sockets.signer, self._sockets.rpc):  # of an engine that was killed
            Path(left).unlink(missing_ok=True)
        return [str(self._binary), "start", "--home", str(self.home.folder)]

    async def _watch_snapshot(self) -> None:
        """Start an engine again that does not get to its first block from a snapshot."""
        while self._joining is not None:
            await asyncio.sleep(WATCH_SECONDS)
            if not self._joining.running:
                continue
            with contextlib.suppress(RpcError):
                if height := await self.rpc.height():
                    await self._joining.done(height)
            if self._joining.running and self._process.uptime > ATTEMPT_SECONDS:
                self._process.restart(f"no snapshot within {ATTEMPT_SECONDS:g} s")
                await asyncio.sleep(WATCH_SECONDS)

    async def _watch(self) -> None:
        """Start an engine again that fell silent, or does not find its way back to the others, or
        cannot do without what a start alone brings."""
        since: float | None = None
        answered: tuple[int | None, float] = (None, 0.0)
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            try:
                connected = await self.rpc.connected()
            except RpcError:  # it is starting or ending, or hangs
                pid, last = answered
                if pid is not None and pid == self._process.pid and loop.time() > last + SILENT:
                    self._process.restart(f"it has not answered for {SILENT:g} s")
                    answered = (None, 0.0)
                continue
            answered = (self._process.pid, loop.time())
            self._bound_silence()
            why = await self._outdated(connected)
            if why:
                self._process.restart(why)
                continue
            missing = await self._missing(connected)
            if not self._too_many(missing):
                since = None
                self._patience = UNCONNECTED_SECONDS if not missing else self._patience
                continue
            since = loop.time() if since is None else since
            patient = loop.time() < since + self._patience
            if patient or not self._too_many(await _listening(missing)):
                continue
            names = ", ".join(site.name for site in missing)
            self._process.restart(f"it stays unconnected with {names}, who can be reached")
            since, self._patience = None, min(2 * self._patience, MAX_UNCONNECTED_SECONDS)

    def _bound_silence(self) -> None:
        """Where the system refuses, long cuts heal late; a connection that ends meanwhile is no
        harm, since the others' turn comes again."""
        if self._process.pid is not None:
            with contextlib.suppress(OSError):
                bound_silence(self._process.pid)

    async def _missing(self, connected: Collection[str]) -> list[PeerAddress]:
        """Validators that the node reaches and its engine does not; it is told to dial them, and
        the other members."""
        reachable = None if self._reachable is None else set(self._reachable())
        absent = [
            site
            for site in self._now().others(self._me)
            if site.ledger_id not in connected and (reachable is None or site.name in reachable)
        ]
        now = asyncio.get_running_loop().time()
        if absent and reachable is not None and now > self._dialled + DIAL_SECONDS:
            self._dialled = now
            await self._dial(absent)
        return [site for site in absent if site.power]

    async def _dial(self, absent: Collection[PeerAddress]) -> None:
        """Those of whom the engine did not know at its start may dial it as well from now on: told
        once each, since it writes that down without a lock."""
        for new in (True, False):
            some = [
                site
                for site in absent
                if site.dialable and (site.ledger_id not in self._expected) == new
            ]
            if some:
                with contextlib.suppress(RpcError):
                    await self.rpc.dial([peer_address(site) for site in some], expected=new)
                    self._expected |= {site.ledger_id for site in some}

    async def _outdated(self, connected: Collection[str]) -> str:
        """Why the engine has to be started again although it runs; empty if it has not."""
        now, roster = asyncio.get_running_loop().time(), self._now()
        left = not roster.ids >= set(connected)
        old = self._terms is not None and self._terms.told not in (None, self._terms.due)
        self._left_since = (self._left_since or now) if left else None
        self._old_since = (self._old_since or now) if old else None
        turn = [site.name for site in roster.sites].index(self._me) + 1
        if (
            self._left_since is not None
            and now > self._left_since + LEAVE_SECONDS + turn * TURN_SECONDS
        ):
            self._left_since = None
            return "it is still connected with who is no member any more"
        if self._old_since is None or now < self._old_since + OLD_KEY_SECONDS:
            return ""
        with contextlib.suppress(RpcError):
            if not await self.rpc.catching_up():
                self._old_since = None
                return "it votes with a key that is no longer this member's"
        return ""

    def _too_many(self, members: Collection[PeerAddress]) -> bool:
        """More than f, in power: fewer cannot stop the chain, and may be liars that want us to
        restart."""
        return sum(site.power for site in members) > self._now().faults.f


async def round_trip(roster: AddressBook, me: PeerId) -> float:
    """Seconds to a quorum of validators and back, as a TCP handshake takes; 0 if none is there.

    A refused connection is a round trip as well.
    """
    own = roster.site(me)
    others = [site for site in roster.voters if site.name != me]
    times = sorted(
        seconds
        for seconds in await asyncio.gather(*(_handshake(s.host, s.port) for s in others))
        if seconds is not None
    )
    needed = roster.faults.quorum - (own.power if own else 0)
    return times[min(max(needed, 1), len(times)) - 1] if times else 0.0


async def _handshake(host: str, port: int) -> float | None:
    loop, best = asyncio.get_running_loop(), None
    for _ in range(PROBES):
        started = loop.time()
        try:
            async with asyncio.timeout(PROBE_SECONDS):
                _, writer = await asyncio.open_connection(host, port)
            writer.close()
        except ConnectionRefusedError:
            pass
        except (OSError, TimeoutError, UnicodeError):
            return best
        seconds = loop.time() - started
        best = seconds if best is None else min(best, seconds)
    return best


async def _listening(members: Collection[PeerAddress]) -> list[PeerAddress]:
    """Those whose engines accept connections."""

    async def accepts(member: PeerAddress) -> bool:
        try:
            async with asyncio.timeout(PROBE_SECONDS):
                _, writer = await asyncio.open_connection(*member.ledger_address)
        except (OSError, TimeoutError, UnicodeError):
            return False
        writer.close()
        return True

    answers = await asyncio.gather(*(accepts(member) for member in members))
    return [member for member, there in zip(members, answers, strict=True) if there]
