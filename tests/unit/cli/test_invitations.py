"""Tokens from ``invite`` to a signed run file, over real sockets but without nodes."""

import asyncio
import io
import json
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from checks import raises
from parallel_commands import run_together
from torchbft.cometbft import binary, install
from torchbft.net import admission
from torchbft.net.ports import free_ports
from torchbft.node.invitations.candidates import find_candidate, save_candidates
from torchbft.node.invitations.records import InvitationStore
from torchbft.node.invitations.request import candidate_id, sign_request
from torchbft.node.invitations.token import is_token, parse_token
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec, Task, dump_run, load_run, new_member
from torchbft.pytorch.tasks import DEFAULT_LANGUAGE_MODEL
from torchbft.runfile.runnable import repin_command
from torchbft.signing.invitation import enrolment, founding
from torchbft.signing.invitation.founding import FoundingHandler
from torchbft.storage.keystore import load_proposals
from torchbft.storage.peer_keys import PeerKeys

Torchbft = Callable[..., Any]
SECONDS = 60.0


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(enrolment, "POLL_SECONDS", 0.03)
    monkeypatch.setattr(founding, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(founding, "LINGER_SECONDS", SECONDS)
    monkeypatch.setattr(admission, "HANDSHAKES_RATE", 1000.0)


class Founder:
    """Member ``a`` of a plain-loop run. ``serving`` answers its guests in a thread."""

    def __init__(self, torchbft: Torchbft, root: Path) -> None:
        self.torchbft, self.root, self.file = torchbft, root, root / "a" / "run.toml"
        port = free_ports(1)[0]
        assert torchbft("init", self.file, "--name", "a", "--samples", 64, "--port", port).code == 0
        self.keys = PeerKeys.load(root / "a" / "peers" / "a")
        self.store = InvitationStore(root / "a" / "peers" / "a", self.keys.identity)

    def invite(self, *arguments: object) -> Any:
        return self.torchbft("invite", *arguments, "--run", self.file, "--no-wait", "--json")

    def tokens(self, *arguments: object) -> list[str]:
        return [row["token"] for row in self.invite(*arguments).data["invitations"]]

    def join(self, token: str, directory: str, *options: object) -> Any:
        return self.torchbft("join", token, "--dir", self.root / directory, *options)

    @contextmanager
    def serving(self, kind: type[FoundingHandler] = FoundingHandler) -> Iterator[FoundingHandler]:
        run, loop = load_run(self.file), asyncio.new_event_loop()
        me = run.members[0]
        handler = kind(self.store, run, me, self.keys.identity, self.store.load_all())
        task = loop.create_task(handler.serve((me.host, me.port), lambda run: None))
        thread = threading.Thread(target=loop.run_until_complete, args=[asyncio.wait([task])])
        thread.start()
        try:
            yield handler
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join()
            loop.close()


@pytest.fixture
def founder(torchbft: Torchbft, tmp_path: Path) -> Founder:
    return Founder(torchbft, tmp_path)


def answer(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(text))


def test_four_members_end_with_one_run_file_that_all_have_signed(founder: Founder) -> None:
    founder.file.write_text("# our notes\n" + founder.file.read_text())
    b, c, anyone = founder.tokens("b", "c", "--count", 1)
    commands = [
        ["invite", "b", "c", "--count", "1", "--run", founder.file],
        ["join", b, "--yes", "--dir", founder.root / "b"],
        ["join", c, "--yes", "--dir", founder.root / "c", "--behind-nat"],
        ["join", anyone, "--yes", "--dir", founder.root / "d", "--name", "d", "--no-vote"],
    ]
    run_together(commands)
    (run,) = {load_run(founder.root / name / "run.toml") for name in "abcd"}
    assert run.countersigned_by() == ("a", "b", "c", "d")
    assert [(m.host, m.validator) for m in run.members[1:]] == [
        ("127.0.0.1", True), ("", False), ("127.0.0.1", False),
    ]  # fmt: skip
    assert founder.file.read_text().startswith("# our notes\n")
    for name in "abcd":
        PeerKeys.load(founder.root / name / "peers" / name).check(run, name)
    again = founder.join(b, "b", "--json")
    assert again.data["run_id"] == run.run_id.hex(), "the same command resumes without the inviter"
    assert founder.torchbft(*commands[0], "--json").data["run_id"] == run.run_id.hex()
    stored = "".join(path.read_text() for path in founder.root.glob("*/peers/**/*.toml"))
    assert not any(parse_token(token).secret.hex() in stored or token in stored for token in (b, c))


def test_a_guest_sees_the_run_and_signs_only_after_confirming(
    founder: Founder, monkeypatch: pytest.MonkeyPatch
) -> None:
    (token,) = founder.tokens("b")
    with founder.serving() as handler:
        answer(monkeypatch, "")
        founder.join(token, "b").assert_error("confirmation-required", "--yes")
        answer(monkeypatch, "?\nn\n")
        declined = founder.join(token, "b")
        assert declined.code == 1
        for shown in (
            handler.roster.run_id.hex(),
            handler.roster.members[0].identity,
            "40 rounds",
        ):
            assert shown in declined.err
        assert "b (declined)" in handler.waiting_for()
        assert re.search(r"(?s)members +a at 127.0.0.1:.* you +b at 127.0.0.1:\d+\n", declined.err)
        assert "b has joined" in founder.torchbft("status", founder.file).out
        assert not (founder.root / "b" / "run.toml").exists()
        answer(monkeypatch, "y\n")
        assert founder.join(token, "b").code == 0
    assert load_run(founder.root / "b" / "run.toml") == handler.final


@pytest.fixture
def mock_go(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """CometBFT is missing, and the ``go`` on the path builds it once it has seen progress."""
    go, seen = tmp_path / "bin" / "go", tmp_path / "seen"
    go.parent.mkdir()
    go.write_text(
        '#!/bin/sh\n[ "$1" = version ] && echo "go version go1.99.0 mock" && exit\n'
        'printf "go: downloading x v1\\nx/one\\nx/two\\n"\n'
        f'until [ -e {seen} ]; do sleep 0.01; done\ntouch "$GOBIN/cometbft"\n'
    )
    go.chmod(0o755)
    progress = install._progress

    def watched(log: Path) -> str:
        if "2 packages" in (text := progress(log)):
            seen.touch()
        return text

    def check_version(path: Path) -> None:
        if not path.exists():
            raise ConfigError("missing")

    monkeypatch.setenv("PATH", f"{go.parent}:{os.defpath}")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.delenv(binary.BINARY_ENV_VAR, raising=False)
    monkeypatch.setattr(binary, "TOOLS", tmp_path / "absent")
    monkeypatch.setattr(binary, "check_version", check_version)
    monkeypatch.setattr(install, "check_version", check_version)
    monkeypatch.setattr(install, "_progress", watched)
    monkeypatch.setattr(install, "PROGRESS_SECONDS", 0.01)


@pytest.mark.usefixtures("mock_go")
def test_a_missing_cometbft_is_built_with_progress_once_the_guest_agrees(
    founder: Founder, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = founder.file.read_text().replace('"embedded"', '"cometbft"')
    founder.file.write_text(text.replace("ledger_port = 0", f"ledger_port = {free_ports(1)[0]}"))
    (token,) = founder.tokens("b")
    with founder.serving():
        answer(monkeypatch, "n\n")
        assert "CometBFT, once you agree" in founder.join(token, "b").err
        assert not binary.install_path().exists()
        joined = founder.join(token, "b", "--yes", "--json")
    assert (joined.code, joined.data["name"]) == (0, "b")
    assert "1 modules downloaded and 2 packages compiled" in joined.err
    assert binary.find_binary() == binary.install_path()


def pin(founder: Founder, task: str) -> None:
    run = replace(load_run(founder.file), task=Task(name=task, digest="1" * 64), signatures=())
    for path in (founder.file, founder.file.parent / "peers" / "a" / "signed.toml"):
        path.write_text(dump_run(run))


@pytest.mark.parametrize(
    ("task", "options", "loads_first"),
    [("lora", (), False), ("Net", ("--task", "own.py:Net"), False), ("digits", (), True)],
)
def test_a_task_that_may_download_is_loaded_only_after_the_guest_agrees(
    founder: Founder,
    monkeypatch: pytest.MonkeyPatch,
    task: str,
    options: tuple[str, ...],
    loads_first: bool,
) -> None:
    def load(spec: str, digest: str) -> None:
        raise ConfigError(spec, code="loaded")

    (token,) = founder.tokens("b")
    pin(founder, task)
    monkeypatch.setattr("torchbft.pytorch.task.load_task", load)
    with founder.serving() as handler:
        answer(monkeypatch, "n\n")
        declined = founder.join(token, "b", *options)
        assert ("[loaded]" in declined.err) == loads_first
        assert (DEFAULT_LANGUAGE_MODEL in declined.err) == (task == "lora")
        founder.join(token, "b", "--yes", *options).assert_error("loaded")
        assert handler.final is None


@pytest.mark.parametrize(("task", "shown"), [("Net", "Net"), ("Net;echo hello", "Class")])
def test_the_inviter_cannot_put_shell_text_into_a_hint(
    founder: Founder, task: str, shown: str
) -> None:
    (token,) = founder.tokens("b")
    pin(founder, task)
    with founder.serving():
        founder.join(token, "b").assert_error("task-required", f"--task file.py:{shown}\n")
    assert repin_command(load_run(founder.file)).endswith(f"--task file.py:{shown}")


def test_a_used_token_works_only_for_its_first_holder_even_after_a_restart(
    founder: Founder, monkeypatch: pytest.MonkeyPatch
) -> None:
    (token,) = founder.tokens("b")
    answer(monkeypatch, "n\n")
    with founder.serving():
        assert founder.join(token, "b").code == 1
    assert founder.tokens("b") == [token]
    with founder.serving():
        founder.join(token, "thief", "--yes").assert_error("token-used", "'b'", "inviter writes")
        assert founder.join(token, "b", "--yes").code == 0
    assert not (founder.root / "thief").exists()


def test_an_expired_token_is_rejected_by_both_sides(
    founder: Founder, monkeypatch: pytest.MonkeyPatch
) -> None:
    (token,) = founder.tokens("b", "--expires", "5m")
    later = time.time() + 302

    class Open(FoundingHandler):
        async def _collect_signatures(self) -> RunSpec:
            return await asyncio.Future()

    monkeypatch.setattr(time, "time", lambda: later)
    founder.join(token, "b", "--yes").assert_error("token-expired")
    PeerKeys.create(founder.root / "b" / "peers" / "b")  # it may have used the token, so it asks
    with founder.serving(Open):
        founder.join(token, "b", "--yes").assert_error("token-expired", "the inviter at")
    assert founder.tokens("b") != [token]


def test_every_change_of_one_character_is_detected(founder: Founder) -> None:
    (token,) = founder.tokens("b")
    changed = [token[:i] + "ab"[token[i] == "a"] + token[i + 1 :] for i in range(len(token))]
    for text in (*changed, token[:-1], token[:20], token + "a", token * 1000, token[:-1] + "é"):
        assert is_token(text)
        with raises(ConfigError, "token-altered"):
            parse_token(text)
    assert parse_token(f" {token[:70]}\n{token[70:].upper()}") == parse_token(token)
    assert not any(map(is_token, ("run.toml", "tbft1.toml", "runs/" + "a" * 90)))
    rejected = founder.join(changed[30], "b")
    rejected.assert_error("token-altered")
    assert token[40:] not in rejected.err


@pytest.mark.parametrize(
    "change",
    [{"expires": 2**33}, {"name": "c"}, {"secret": bytes(16)}, {"inviter": b"\x58" + b"\x66" * 31}],
)
def test_a_token_that_was_altered_with_a_valid_checksum_is_unknown(
    founder: Founder, change: dict[str, Any]
) -> None:
    altered = replace(parse_token(founder.tokens("b")[0]), **change).text()
    with founder.serving():
        founder.join(altered, "b", "--yes").assert_error("token-unknown")


def test_tokens_that_are_revoked_or_not_printed_again_stop_working(founder: Founder) -> None:
    b, c, d = founder.tokens("b", "c", "d")
    assert founder.tokens("b", "c") == [b, c]
    assert founder.invite("c", "--revoke").data == {"revoked": ["c"]}
    founder.invite("x", "--revoke").assert_error("token-unknown", "x")
    with founder.serving():
        for token in (c, d):
            founder.join(token, "c", "--yes").assert_error("token-revoked")


def test_a_mistake_of_the_guest_leaves_its_token_unused(founder: Founder) -> None:
    named, anyone = founder.tokens("b", "--count", 1)
    founder.join(anyone, "x").assert_error("name-required")
    founder.join(named, "x", "--name", "c").assert_error("token-for-another")
    founder.join(named, "x", "--host", "no such host").assert_error("invalid-host")
    founder.join(named, "x", "--host", "0.0.0.0").assert_error("wildcard-host", "--listen")
    founder.join(named, "x", "--behind-nat", "--vote").assert_error("conflicting-options")
    founder.torchbft("join", founder.file, "--host", "x").assert_error("conflicting-options")
    remote = replace(parse_token(named), host="a.invalid").text()
    founder.join(remote, "x").assert_error("host-required", "--behind-nat")
    other = founder.root / "other" / "run.toml"
    assert founder.torchbft("init", other, "--name", "b", "--samples", 1).code == 0
    before = other.read_bytes()
    with founder.serving() as handler:
        founder.join(named, "other", "--port", *free_ports(1)).assert_error("run-exists")
        founder.join(named, "x", "--port", handler.run.members[0].port).assert_error("port-in-use")
        for name in "ab":
            founder.join(anyone, name + "2", "--name", name).assert_error("name-taken")
    assert other.read_bytes() == before
    assert list(founder.root.glob("?2/peers/*")) == []
    assert [each.request for each in founder.store.load_all()] == [None, None]


def test_an_absent_inviter_is_reported(founder: Founder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(enrolment, "CONTACT_SECONDS", 0.0)
    founder.join(founder.tokens("b")[0], "b").assert_error("inviter-unreachable", "refused")


def with_more_rounds(run: RunSpec) -> RunSpec:
    return replace(run, training=replace(run.training, rounds=41))


def with_other_host(run: RunSpec) -> RunSpec:
    return replace(run, members=(run.members[0], replace(run.members[1], host="x.invalid")))


@pytest.mark.parametrize(
    ("code", "stage", "is_after_signing", "alter"),
    [
        ("run-changed", "signing", True, with_more_rounds),
        ("run-changed", "running", True, with_more_rounds),
        ("bad-inviter", "signing", False, with_other_host),
        ("signatures-missing", "running", True, lambda run: run),
    ],
)
def test_a_dishonest_founder_is_noticed(
    founder: Founder, code: str, stage: str, is_after_signing: bool, alter: Callable[..., RunSpec]
) -> None:
    class Dishonest(FoundingHandler):
        def progress(self, invitation: Any, query: Any) -> Any:
            if self.roster is not None and (query.signature or not is_after_signing):
                return stage, alter(self.roster), ""
            return super().progress(invitation, query)

    (token,) = founder.tokens("b")
    with founder.serving(Dishonest):
        founder.join(token, "b", "--yes").assert_error(code)
    assert not (founder.root / "b" / "run.toml").exists()


def test_a_quorum_on_one_file_does_not_hide_a_member_that_signed_another(founder: Founder) -> None:
    class Equivocating(FoundingHandler):
        def progress(self, invitation: Any, query: Any) -> Any:
            stage, run, waiting_for = super().progress(invitation, query)
            if stage == "signing" and invitation.name == "d":
                run = with_more_rounds(run)
            if len(self._signatures) == 2:
                signatures = (*run.signatures, *self._signatures.values())
                return "running", replace(run, signatures=signatures), ""
            return stage, run, waiting_for

    def join(token: str) -> str:
        options = enrolment.GuestOptions(directory=founder.root / token[-8:], yes=True)
        with pytest.raises(ConfigError) as caught:
            enrolment.enrol(
                parse_token(token), options, lambda run, member: False, lambda run: None
            )
        return caught.value.code

    tokens = founder.tokens("b", "c", "d")
    with founder.serving(Equivocating), ThreadPoolExecutor(3) as pool:
        assert list(pool.map(join, tokens)) == ["signatures-missing"] * 3


def test_invite_checks_the_run_before_it_prints_a_token(founder: Founder) -> None:
    founder.invite("b", "b").assert_error("name-taken")
    founder.invite("a").assert_error("name-taken")
    founder.invite("b", "--expires", "soon").assert_error("invalid-quantity")
    founder.invite("b", "--expires", "999d").assert_error("invalid-quantity")
    assert len(founder.tokens()) == 3
    assert founder.torchbft("status", founder.file).out.count("waiting for a guest") == 3
    founder.file.write_text(re.sub(r"(?m)^f = .*", "f = 0", founder.file.read_text()))
    founder.file.write_text(founder.file.read_text().replace("m_min = 0", "m_min = 4"))
    founder.invite("b").assert_error("m-min-too-large")


def test_a_signed_run_gets_tokens_at_once_and_a_finished_one_none(
    torchbft: Torchbft, members: Callable[[int], list[Path]]
) -> None:
    file = members(2)[0]
    before = file.read_bytes()
    invited = torchbft("invite", "e", "--run", file)
    assert parse_token(invited.out).name == "e"
    assert file.read_bytes() == before
    (file.parent / "peers" / "lab-0" / "status.json").write_text(json.dumps({"phase": "finished"}))
    torchbft("invite", "e", "--run", file).assert_error("run-finished")


def test_a_vote_by_name_needs_a_unique_candidate_with_one_vote(
    torchbft: Torchbft, members: Callable[[int], list[Path]], tmp_path: Path
) -> None:
    file = members(2)[0]
    run, directory, keys = load_run(file), file.parent / "peers" / "lab-0", PeerKeys.generate()
    entry = new_member("e", keys.identity, keys.voting, port=9)
    real = sign_request(run, entry, keys.identity).to_change(run, "")
    torchbft("members", file, "admit", "e").assert_error("unknown-candidate")
    for candidates in ((replace(real, power=9),), (real, replace(real, host="x.invalid"))):
        save_candidates(directory, candidates)
        torchbft("members", file, "admit", "e").assert_error("ambiguous-candidate")
    assert torchbft("members", file, "admit", candidate_id(real)).code == 0
    assert load_proposals(directory) == (real,)
    shutil.rmtree(directory / "wishes")
    save_candidates(directory, (real,))
    assert find_candidate(directory, "e") == real
