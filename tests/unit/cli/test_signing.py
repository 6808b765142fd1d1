"""Only a run file that can be run is signed, and ``admit`` shows and preserves what it signs."""

import re
import unicodedata
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import tomlkit
import torch
from msgspec.structs import replace

from checks import raises
from torchbft.cli.join import _WaitReporter
from torchbft.net.ports import free_ports
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Aggregation, RunSpec, dump_run, load_run, new_member
from torchbft.primitives.telemetry import Notice, RoundEnded
from torchbft.protocols.round.ledger.state import GenesisConfig
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.task import build_model, load_task
from torchbft.report.peer_view import PeerView
from torchbft.report.run_view import RunView
from torchbft.runfile import runnable
from torchbft.signing.member_entry import with_member
from torchbft.storage.peer_keys import PeerKeys
from torchbft.tensors import aggregation
from torchbft.tensors.pipeline import UpdatePipeline

Torchbft = Callable[..., Any]
Members = Callable[[int], list[Path]]

TASK = """
import torch, torchbft

class Tiny(torchbft.Task):
    train_set = torch.utils.data.TensorDataset(torch.zeros(12, 2), torch.zeros(12))
    def build_model(self): return torch.nn.Linear(2, 2000)
    def build_optimizer(self, model): return torch.optim.SGD(model.parameters(), lr=0.1)
    def loss(self, model, batch, rng): return model(batch[0]).square().mean()
    def evaluate(self, model): return 0.0, None
"""
NEW_SEED = f'"{"ab" * 32}"'


def set_key(file: Path, key: str, value: object) -> None:
    text, count = re.subn(rf"(?m)^{key} = .*", f"{key} = {value}", file.read_text(), count=1)
    assert count == 1
    file.write_text(text)


def force_sign(run: RunSpec, *files: Path) -> None:
    """Write ``run`` to the first file, signed without any check by the members beside all files."""
    for directory in (each for file in files for each in (file.parent / "peers").iterdir()):
        run = run.signed(directory.name, PeerKeys.load(directory).identity)
    files[0].write_text(dump_run(run))


def request_from(torchbft: Torchbft, file: Path, name: str) -> Path:
    copy = file.parent.parent / name / "run.toml"
    copy.parent.mkdir()
    copy.write_bytes(file.read_bytes())
    taken = {member.port for member in load_run(file).members}  # nothing listens on them
    port = min({*free_ports(len(taken) + 1)} - taken)
    assert torchbft("init", copy, "--name", name, "--port", port).code == 0
    return Path(torchbft("request", copy, "--json").data["request"])


@pytest.mark.parametrize(
    ("key", "value", "code"),
    [
        ("codec", '"topk:4096:64"', "sparse-codec-not-robust"),
        ("codec", '"mask"', "codec-not-spelled-out"),
        ("rule", '"fltrust"', "missing-rule-input"),
        ("samples", 0, "no-samples"),
        ("m_min", 9, "m-min-too-large"),
        ("m_min", 4, "m-min-too-large"),
        ("m_min", 1, "rule-precondition"),
        ("contribution", '"gradient"', "contribution-needs-one-step"),
        ("proposal_wait", 1.0, "proposal-wait-too-long"),
        ("learning_rate", "inf", "setting-not-finite"),
        ("learning_rate", "1e39", "setting-not-finite"),
        ("factor", "inf", "setting-not-finite"),
        ("start_root", '"xyz"', "invalid-digest"),
        ("digest", f'"{"AB" * 32}"', "invalid-digest"),
        ("max_payload_bytes", 1, "update-too-large"),
    ],
)
def test_every_command_rejects_a_run_that_cannot_start_but_it_stays_readable(
    torchbft: Torchbft, members: Members, key: str, value: object, code: str
) -> None:
    files = members(4)
    set_key(file := files[0], key, value)
    before = file.read_bytes()
    torchbft("admit", file).assert_error(code, "hint: ")
    assert file.read_bytes() == before
    force_sign(load_run(file), *files)
    load_run(file).check_signed()
    torchbft("join", file, "--task", "digits").assert_error(code)
    assert f"[{code}]" in torchbft("doctor", file).out


def test_the_checks_agree_with_the_ledger_and_the_pipeline() -> None:
    for n in (1, 2, 4, 7):
        for m_min in range(n + 2):
            run = local_run(n, aggregation={"m_min": m_min}, data={"samples": 64})
            entries = (replace(each, port=port) for port, each in enumerate(run.members, 1))
            run = replace(run, members=tuple(entries))
            try:
                UpdatePipeline.from_run(run)
                is_valid = GenesisConfig.from_run(run).config_error() is None
            except ConfigError:
                is_valid = False
            if is_valid:
                runnable.check_runnable(run)
            else:
                with pytest.raises(ConfigError):
                    runnable.check_runnable(run)
    default = aggregation.get(Aggregation().rule)
    assert default.init(0) == {}
    assert all(default.withstands(n=n - f, f=f) for f in range(22) for n in range(3 * f + 1, 65))


def test_members_without_an_address_are_rejected_only_if_no_quorum_can_connect() -> None:
    run = local_run(4, data={"samples": 64})

    def with_ports(*ports: int) -> RunSpec:
        entries = (replace(each, port=port) for each, port in zip(run.members, ports, strict=True))
        return replace(run, members=tuple(entries))

    runnable.check_runnable(with_ports(0, 0, 1, 2))
    assert "peer-00, peer-01" in runnable.run_warnings(with_ports(0, 0, 1, 2))[0]
    assert runnable.run_warnings(with_ports(1, 2, 3, 4)) == []
    with raises(ConfigError, "no-address"):
        runnable.check_runnable(with_ports(0, 0, 0, 1))


def test_a_65th_member_is_rejected(torchbft: Torchbft, members: Members) -> None:
    (file,) = members(1)
    run = load_run(file)
    for port in range(1, 64):
        entry = new_member(f"m{port}", SigningKey.generate(), SigningKey.generate(), port=port)
        run = with_member(run, entry, "")
    file.write_text(dump_run(run))
    request = request_from(torchbft, file, "new")
    torchbft("admit", file, request).assert_error("too-many-members", 64, 65)
    assert load_run(file) == run


@pytest.mark.parametrize(
    "options", [("--rounds", 2**41), ("--host", "a b"), ("--rule", "fltrust"), ("--title", "a\nb")]
)
def test_a_failed_init_writes_nothing(torchbft: Torchbft, tmp_path: Path, options: Any) -> None:
    assert torchbft("init", tmp_path / "run.toml", "--name", "a", "--private", *options).code == 2
    assert list(tmp_path.iterdir()) == []


def test_init_leaves_a_run_without_samples_unsigned(torchbft: Torchbft, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a").code == 0
    assert load_run(file).signatures == ()
    set_key(file, "samples", 100)
    assert torchbft("admit", file, "--json").data["ready"] is True


def test_init_applies_a_codecs_preset(torchbft: Torchbft, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", "--private", "--codec", "sparseloco").code == 0
    load_run(file).check_signed()
    assert load_run(file).outer.learning_rate == 2


@pytest.fixture
def task(tmp_path: Path) -> str:
    (tmp_path / "task.py").write_text(TASK)
    return f"{tmp_path / 'task.py'}:Tiny"


@pytest.fixture
def pinned(torchbft: Torchbft, tmp_path: Path, task: str) -> Path:
    file = tmp_path / "a" / "run.toml"
    options = ("--task", task, "--port", free_ports(1)[0])
    assert torchbft("init", file, "--name", "a", *options).code == 0
    return file


def assert_current(file: Path, task: str) -> None:
    """Assert that the file is signed and pins the state that a trainer would start from."""
    run = load_run(file)
    run.check_signed()
    model = build_model(load_task(task, run.task.digest), run)
    assert run.task.start_root == initial_state(model, run).root().hex()


def test_members_are_admitted_one_by_one_until_the_rule_fits(
    torchbft: Torchbft, tmp_path: Path, task: str
) -> None:
    file = tmp_path / "a" / "run.toml"
    assert torchbft("init", file, "--name", "a", "--rule", "krum", "--task", task).code == 0
    assert load_run(file).signatures == ()
    for name, signers in (("b", []), ("c", ["a"])):
        data = torchbft("admit", file, request_from(torchbft, file, name), "--json").data
        assert (data["signed"], data["signed_by"]) == (bool(signers), signers)
        assert data["members"][-1] == name


@pytest.mark.parametrize("has_checksum", [True, False])
@pytest.mark.parametrize(("key", "value"), [("seed", NEW_SEED), ("rule", '"centred_clipping"')])
def test_a_stale_start_root_is_caught_and_the_remedy_works(
    torchbft: Torchbft, pinned: Path, task: str, key: str, value: str, has_checksum: bool
) -> None:
    if not has_checksum:
        pinned.write_text(re.sub("start_checksum.*", "", pinned.read_text()))
        assert torchbft("admit", pinned).code == 0
    set_key(pinned, key, value)
    torchbft("admit", pinned).assert_error("stale-start-root", "--task file.py:Tiny")
    assert torchbft("admit", pinned, "--task", task).code == 0
    assert_current(pinned, task)


def test_join_rejects_a_signed_stale_start_root(
    torchbft: Torchbft, pinned: Path, task: str
) -> None:
    force_sign(replace(load_run(pinned), seed="ab" * 32), pinned)
    torchbft("join", pinned, "--task", task).assert_error("stale-start-root", "--repin")
    assert torchbft("admit", pinned, "--repin", "--task", task).code == 0
    assert_current(pinned, task)


def test_a_new_seed_in_a_released_run_file_needs_no_option_with_a_builtin_task(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", "--task", "digits", "--codec", "float32").code == 0
    newer = r"\[(storage|outer|screening)\][^\[]*|short_rounds = true"
    file.write_text(re.sub(newer, "", file.read_text()))
    set_key(file, "version", 1)
    assert torchbft("admit", file).code == 0
    assert_current(file, "digits")
    assert "start_checksum" not in file.read_text()
    (tmp_path / "peers" / "a" / "signed.toml").unlink()
    set_key(file, "seed", NEW_SEED)
    assert torchbft("admit", file).code == 0
    assert_current(file, "digits")


def test_a_member_whose_cpu_rounds_differently_signs_the_same_run(
    torchbft: Torchbft, pinned: Path, task: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = load_run(pinned)
    monkeypatch.setattr(
        torch.nn.Linear,
        "reset_parameters",
        lambda self: [p.data.zero_() for p in self.parameters()],
    )
    ran = torchbft("admit", pinned, "--task", task)
    assert "CPU type" in ran.err
    assert load_run(pinned) == before


def test_settings_that_do_not_need_the_task_are_signed_without_it(
    torchbft: Torchbft, pinned: Path, task: str
) -> None:
    set_key(pinned, "rounds", 3)
    set_key(pinned, "rule", '"median"')
    assert torchbft("admit", pinned).code == 0
    assert_current(pinned, task)


@pytest.mark.parametrize(
    ("key", "value", "code"),
    [("samples", 11, "dataset-size-mismatch"), ("max_payload_bytes", 5000, "update-too-large")],
)
def test_settings_that_do_not_fit_the_task_are_rejected(
    torchbft: Torchbft, pinned: Path, task: str, key: str, value: int, code: str
) -> None:
    set_key(pinned, key, value)
    torchbft("admit", pinned, "--task", task).assert_error(code)


def test_an_edited_task_is_pinned_only_on_request(
    torchbft: Torchbft, pinned: Path, task: str, tmp_path: Path
) -> None:
    (tmp_path / "task.py").write_text(TASK.replace("2000", "3"))
    torchbft("admit", pinned, "--task", task).assert_error("task-digest-mismatch", "--repin")
    assert torchbft("admit", pinned, "--task", task, "--repin").code == 0
    assert_current(pinned, task)


def test_admit_shows_what_another_member_changed(torchbft: Torchbft, members: Members) -> None:
    mine, theirs = members(2)
    signed = load_run(mine).run_id.hex()
    set_key(theirs, "rounds", 41)
    set_key(theirs, "power", 5)
    assert torchbft("admit", theirs, request_from(torchbft, theirs, "new")).code == 0
    mine.write_bytes(theirs.read_bytes())
    ran = torchbft("admit", mine, "--json")
    changes = {each["key"]: (each["old"], each["new"]) for each in ran.data["changes"]}
    assert changes.pop("members.new")[1]["identity"] == load_run(mine).member("new").identity
    assert changes == {"training.rounds": (40, 41), "members.lab-0.power": (1, 5)}
    assert ran.data["previous_run_id"] == signed
    assert ran.data["settings"]["training"]["rounds"] == 41
    assert "training.rounds: 40 -> 41" in ran.err
    again = torchbft("admit", mine)
    assert again.out == f"{ran.data['run_id']}\n"
    assert "41 rounds" in again.err
    assert "any one member can ruin the model" in again.err
    assert "->" not in again.err


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_admit_only_adds_lines_and_comments_stay_with_their_tables(
    torchbft: Torchbft, members: Members, newline: str
) -> None:
    file = members(2)[0]
    text = "# Agreed on Monday, café\n" + file.read_text().replace("f = -1\n", "") + "# the end\n"
    text = text.replace("rounds = 40", "rounds   = 4_0  # enough")
    text = re.sub(r'\[\[members\]\]\nname = "(.*)"', r"# about \1\n\g<0>", text)
    text = text.replace("[[signatures]]", "# a signature\n[[signatures]]")
    file.write_text(text, encoding="utf-16", newline=newline)
    file.chmod(0o640)
    requests = [request_from(torchbft, file, name) for name in ("aa", "lab-00", "zz")]
    assert torchbft("admit", file, *requests).code == 0
    after = file.read_bytes().decode()
    assert after.count(newline) == after.count("\n")
    after, kept = after.replace(newline, "\n"), text[: text.index("# a signature")]
    added = r'\[\[members\]\]\nname = "(aa|lab-00|zz)"\n(.+\n)+\n'
    assert re.sub(added, "", after).startswith(kept)
    assert (after.count("# a signature\n"), after.count("# the end\n")) == (2, 1)
    assert file.stat().st_mode & 0o777 == 0o640


def test_admit_edits_inline_tables(torchbft: Torchbft, members: Members) -> None:
    (file,) = members(1)
    values = msgspec.to_builtins(load_run(file))
    arrays = {key: values.pop(key)[0] for key in ("members", "signatures")}
    rows = {key: ", ".join(tomlkit.dumps(row).splitlines()) for key, row in arrays.items()}
    head = "".join(f"{key} = [{{ {row} }}]  # inline\n" for key, row in rows.items())
    file.write_text(head + tomlkit.dumps(values))
    ran = torchbft("admit", file, request_from(torchbft, file, "aa"), "--json")
    assert (ran.data["members"], ran.data["signed_by"]) == (["aa", "lab-0"], ["lab-0"])
    assert file.read_text().count("# inline") == 2


def test_a_failed_write_leaves_the_file_and_no_other(
    torchbft: Torchbft, members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file,) = members(1)
    set_key(file, "rounds", 41)
    before = file.read_bytes(), set(file.parent.iterdir())

    def fail(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("torchbft.storage.fsync.sync_file", fail)
    torchbft("admit", file).assert_error("disk-error", exit_code=4)
    assert (file.read_bytes(), set(file.parent.iterdir())) == before


@pytest.mark.parametrize("saved", ["NFC", "NFD"])
@pytest.mark.parametrize("signed", ["NFC", "NFD"])
def test_a_title_keeps_its_run_id_however_its_accents_are_saved(
    torchbft: Torchbft, members: Members, signed: Any, saved: Any
) -> None:
    (file,) = members(1)
    run = replace(load_run(file), name=unicodedata.normalize(signed, "Zürich\u00a0café"))
    force_sign(run, file)
    request = request_from(torchbft, file, "new")
    for path in (file, request):
        text = unicodedata.normalize(saved, path.read_text(encoding="utf-8"))
        path.write_text(text, encoding="utf-8-sig")
    assert torchbft("admit", file).out.strip() == run.run_id.hex()
    ran = torchbft("admit", file, request)
    assert load_run(file).run_id.hex() == ran.out.strip()
    assert len(load_run(file).members) == 2


def test_a_damaged_copy_is_reported_as_a_run_file(torchbft: Torchbft, members: Members) -> None:
    files = members(2)
    set_key(files[1], "rounds", "")
    torchbft("admit", *files).assert_error("run-file-invalid", files[1], "line")


def test_a_wait_is_reported_with_its_cause_and_rarely_repeated(tmp_path: Path) -> None:
    peer = PeerView("a", notices=[Notice(at=1.0, text="fetching the state from b")])
    view, waits = RunView(tmp_path, {"a": peer}), _WaitReporter("a", 0.0)
    lines = {now: line for now in range(700) if (line := waits.new_line(view, now))}
    assert list(lines) == [10, 310, 610]
    assert all("fetching the state from b" in line for line in lines.values())
    waits = _WaitReporter("a", 0.0, has_notices=True)
    assert not any(waits.new_line(view, now) for now in range(100)), "the notice was printed"
    waits = _WaitReporter("a", 0.0)
    for now in range(0, 100, 5):
        peer.add(RoundEnded(at=2.0, round=now, void=False, accepted=("a",), root="aa" * 32))
        assert waits.new_line(view, now) == ""
