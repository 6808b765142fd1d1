"""``init``, ``request`` and ``admit``: creating a run file that n − f members have signed."""

import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from checks import raises
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import DEFAULT_PAYLOAD_BUDGET, load_run
from torchbft.pytorch.task import load_task, start_state
from torchbft.storage import keystore
from torchbft.tensors.compression import get_codec
from torchbft.tensors.compression.presets import ADAPTIVE_PRESETS

Torchbft = Callable[..., Any]
Members = Callable[[int], list[Path]]


def test_init_creates_keys_and_a_signed_run_with_one_member(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file = tmp_path / "run.toml"
    ran = torchbft("init", file, "--name", "clinic-c", "--host", "c.example.org", "--port", 7711,
                   "--title", "scans", "--rounds", 9, "--inner-steps", 3, "--private",
                   "--json")  # fmt: skip
    assert ran.code == 0
    run = load_run(file)
    run.check_signed()
    assert (run.name, run.training.rounds, run.training.inner_steps) == ("scans", 9, 3)
    member = run.member("clinic-c")
    assert (member.host, member.port) == ("c.example.org", 7711)
    assert ran.data["identity"] == member.identity
    assert ran.data["run_id"] == run.run_id.hex()
    assert ran.data["created_run"] is True
    assert "without --task" in ran.err


@pytest.mark.parametrize(
    ("options", "budget"),
    [
        ((), DEFAULT_PAYLOAD_BUDGET),
        (("--archive",), None),
        (("--disk-budget", "20GB"), 20 * 10**9),
        (("--disk-budget", "1.5 mib"), 3 * 2**19),
        (("--disk-budget", "4096"), 4096),
    ],
)
def test_init_writes_the_storage_table(
    torchbft: Torchbft, tmp_path: Path, options: tuple[str, ...], budget: int | None
) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", *options).code == 0
    assert "[storage]" in file.read_text()
    assert load_run(file).payload_budget == budget


@pytest.mark.parametrize(
    "options", [("0",), ("-1",), ("big",), ("7M",), ("9999999999TB",), ("1GB", "--archive")]
)
def test_init_rejects_a_bad_disk_budget_before_writing_anything(
    torchbft: Torchbft, tmp_path: Path, options: tuple[str, ...]
) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", "--disk-budget", *options)
    code = "conflicting-options" if "--archive" in options else "invalid-quantity"
    ran.assert_error(code, "--disk-budget", options[0])
    assert list(tmp_path.iterdir()) == []


def test_init_writes_the_batch_size_and_admits_a_7b_model(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", "--batch-size", 4).code == 0
    run = load_run(file)
    assert run.training.batch_size == 4
    assert run.transport.max_payload_bytes > 4 * 8 * 10**9
    assert torchbft("init", file, "--name", "b", "--batch-size", 8).code == 2, "the run exists"
    assert torchbft("init", tmp_path / "new.toml", "--name", "b", "--batch-size", 0).code == 2


@pytest.mark.parametrize(
    ("options", "kind", "is_noted"),
    [
        ((), "embedded", False),
        (("--host", "localhost"), "embedded", False),
        (("--host", "::1"), "embedded", False),
        (("--host", "c.example.org"), "cometbft", True),
        (("--host", "192.0.2.7"), "cometbft", True),
        (("--host", "c.example.org", "--ledger", "embedded"), "embedded", False),
        (("--ledger", "cometbft"), "cometbft", False),
    ],
)
def test_init_defaults_to_cometbft_for_a_remote_host_and_says_so(
    torchbft: Torchbft, tmp_path: Path, options: tuple[str, ...], kind: str, is_noted: bool
) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", *options, "--json")
    assert ran.code == 0
    assert ran.data["ledger"] == load_run(tmp_path / "run.toml").ledger.kind == kind
    assert ("--ledger embedded" in ran.err) == is_noted


def test_an_unknown_engine_is_rejected_before_anything_is_written(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", "--ledger", "raft")
    ran.assert_error("invalid-choice", "--ledger", "'raft'", "embedded, cometbft")
    assert list(tmp_path.iterdir()) == []


def test_the_cometbft_port_is_stored_in_the_member_entry(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", "--host", "h", "--ledger-port", 9).code == 0
    assert load_run(file).member("a").ledger_address == ("h", 9)
    ran = torchbft("init", tmp_path / "other.toml", "--name", "b", "--host", "h", "--port", 65_535)
    ran.assert_error("ledger-port", "'b'")


def test_a_run_needs_a_validator_but_other_members_need_not_vote(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    first, second = tmp_path / "a" / "run.toml", tmp_path / "b" / "run.toml"
    alone = torchbft("init", first, "--name", "a", "--no-vote")
    alone.assert_error("no-members")
    assert torchbft("init", first, "--name", "a", "--private").code == 0
    second.parent.mkdir()
    second.write_bytes(first.read_bytes())
    assert torchbft("init", second, "--name", "b", "--port", 7709, "--no-vote").code == 0
    request = torchbft("request", second, "--json").data["request"]
    assert torchbft("admit", first, request).code == 0
    run = load_run(first)
    assert [member.name for member in run.validators] == ["a"]
    assert [member.name for member in run.contributors] == ["a", "b"]


def test_admit_warns_about_the_embedded_engine_across_hosts(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file, other = tmp_path / "a" / "run.toml", tmp_path / "b" / "run.toml"
    for path in (file, other):
        path.parent.mkdir()
    torchbft("init", file, "--name", "a", "--host", "h", "--ledger", "embedded", "--private")
    other.write_bytes(file.read_bytes())
    torchbft("init", other, "--name", "b", "--host", "i")
    request = torchbft("request", other, "--name", "b", "--out", tmp_path / "b.toml")
    assert request.code == 0
    ran = torchbft("admit", file, tmp_path / "b.toml")
    assert "different hosts" in ran.err
    assert "cometbft" in ran.err


def test_keys_are_readable_by_their_owner_alone(torchbft: Torchbft, tmp_path: Path) -> None:
    torchbft("init", tmp_path / "run.toml", "--name", "a")
    directory = tmp_path / "peers" / "a"
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.glob("*.key")}
    assert modes == {"identity.key": 0o600, "voting.key": 0o600, "secret.key": 0o600}
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    contents = {path.read_text() for path in directory.glob("*.key")}
    assert len(contents) == 3


def test_init_again_keeps_keys_and_run_file(torchbft: Torchbft, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    first = torchbft("init", file, "--name", "a", "--json").data
    before = file.read_bytes()
    again = torchbft("init", file, "--name", "a", "--json")
    assert again.data["identity"] == first["identity"]
    assert again.data["created_run"] is False
    assert file.read_bytes() == before
    assert "torchbft request" in again.err


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (("--rounds", 7), "--rounds"),
        (("--rounds", 40), "--rounds"),
        (("--private", "--title", "mine"), "--title, --private"),
        (("--task", "task.py:Digits", "--inner-steps", 3), "--task, --inner-steps"),
        (("--rule", "median", "--codec", "int8"), "--rule, --codec"),
        (("--samples", 9), "--samples"),
    ],
)
def test_run_options_are_rejected_if_the_run_file_exists(
    torchbft: Torchbft, tmp_path: Path, options: tuple[object, ...], named: str
) -> None:
    file = tmp_path / "run.toml"
    torchbft("init", file, "--name", "a")
    before = file.read_bytes()
    ran = torchbft("init", file, "--name", "b", *options)
    ran.assert_error("run-exists", file, named, "hint: ")
    assert not (tmp_path / "peers" / "b").exists()
    assert file.read_bytes() == before
    assert torchbft("init", file, "--name", "b", "--host", "h", "--port", 9).code == 0


def test_init_rejects_an_unknown_rule_or_codec(torchbft: Torchbft, tmp_path: Path) -> None:
    for option, known in (("--rule", "trimmed_mean"), ("--codec", "bfloat16")):
        ran = torchbft("init", tmp_path / "run.toml", "--name", "a", option, "best")
        ran.assert_error(f"unknown-{option[2:]}", "'best'", known)
        assert list(tmp_path.iterdir()) == []
    options = ("--rule", "nnm+median", "--codec", "int8")
    assert torchbft("init", tmp_path / "run.toml", "--name", "a", *options).code == 0
    aggregation = load_run(tmp_path / "run.toml").aggregation
    assert (aggregation.rule, aggregation.codec) == ("nnm+median", "int8")


def test_init_rejects_a_mask_that_would_leave_weights_untrained(torchbft, tmp_path):
    command = ("init", tmp_path / "run.toml", "--name", "a", "--private", "--codec", "mask:parts=6")
    torchbft(*command, "--rounds", 5).assert_error("conflicting-options")
    assert torchbft(*command, "--rounds", 6).code == 0


@pytest.mark.parametrize("codec", ADAPTIVE_PRESETS)
def test_init_spells_a_compressed_codec_out_and_sets_the_outer_optimizer(
    torchbft: Torchbft, tmp_path: Path, codec: str
) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", "--private", "--codec", codec).code == 0
    run = load_run(file)
    outer, parameters = ADAPTIVE_PRESETS[codec]
    assert (run.outer, run.training.inner_state) == (outer, "keep")
    assert all(f"{key}={value}," in run.aggregation.codec for key, value in parameters.items())
    file.write_text(file.read_text().replace(run.aggregation.codec, codec))
    torchbft("admit", file).assert_error("codec-not-spelled-out", get_codec(codec).name)


def test_two_members_with_the_same_address_are_rejected(torchbft: Torchbft, tmp_path: Path) -> None:
    first, second = tmp_path / "a.toml", tmp_path / "b" / "run.toml"
    torchbft("init", first, "--name", "lab-a", "--host", "Lab.example.org", "--private")
    second.parent.mkdir()
    second.write_bytes(first.read_bytes())
    for port, code in ((7700, 2), (7701, 0)):
        torchbft("init", second, "--name", "lab-b", "--host", "lab.example.org", "--port", port)
        request = torchbft("request", second, "--json").data["request"]
        before = first.read_bytes()
        ran = torchbft("admit", first, request)
        assert ran.code == code
        assert (first.read_bytes() == before) == (code == 2)
        if code:
            ran.assert_error(
                "duplicate-address", "lab-a", "lab-b", "lab.example.org:7700", "hint: "
            )


def test_admit_explains_how_to_collect_missing_signatures(
    torchbft: Torchbft, members: Members
) -> None:
    (file,) = members(1)
    assert (
        "torchbft admit run.toml COPY"
        in torchbft("admit", file, newcomer_request(torchbft, file)).err
    )


@pytest.mark.parametrize("name", ["Clinic", "-a", "a" * 33, "", "a b", "../x"])
def test_an_invalid_name_is_rejected_before_anything_is_written(
    torchbft: Torchbft, tmp_path: Path, name: str
) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", name)
    ran.assert_error("invalid-peer-name")
    assert list(tmp_path.iterdir()) == []


def test_a_key_that_others_can_read_is_rejected(torchbft: Torchbft, tmp_path: Path) -> None:
    torchbft("init", tmp_path / "run.toml", "--name", "a")
    key = tmp_path / "peers" / "a" / "identity.key"
    key.chmod(0o644)
    ran = torchbft("request", tmp_path / "run.toml")
    ran.assert_error("key-permissions", f"chmod 600 {key}")


def test_four_members_sign_the_same_run_file(torchbft: Torchbft, members: Members) -> None:
    files = members(4)
    run = load_run(files[0])
    run.check_signed()
    assert [m.name for m in run.members] == ["lab-0", "lab-1", "lab-2", "lab-3"]
    assert run.countersigned_by() == ("lab-0", "lab-1", "lab-2", "lab-3")
    assert {load_run(file).run_id for file in files} == {run.run_id}
    assert run.contributor_faults.f == 1


def test_admission_invalidates_earlier_signatures(torchbft: Torchbft, members: Members) -> None:
    files = members(3)
    newcomer = files[0].parent.parent / "new"
    newcomer.mkdir()
    (newcomer / "run.toml").write_bytes(files[0].read_bytes())
    torchbft("init", newcomer / "run.toml", "--name", "new")
    request = torchbft("request", newcomer / "run.toml", "--json").data["request"]
    ran = torchbft("admit", files[0], request, "--json")
    assert ran.data["signed_by"] == ["lab-0"]
    assert ran.data["needed"] == 3
    assert ran.data["ready"] is False
    assert "missing: lab-1, lab-2, new" in ran.err
    with raises(ConfigError, "not-signed"):
        load_run(files[0]).check_signed()


def test_signatures_from_separate_copies_are_merged(torchbft: Torchbft, members: Members) -> None:
    files = members(4)
    text = files[0].read_text()
    unsigned = text[: text.index("[[signatures]]")]
    for file in files:
        file.write_text(unsigned)
        assert torchbft("admit", file).code == 0
    ran = torchbft("admit", files[0], files[1], files[2], "--json")
    assert ran.data["signed_by"] == ["lab-0", "lab-1", "lab-2"]
    assert ran.data["ready"] is True


def test_adding_a_member_requires_new_signatures_but_no_new_keys(
    torchbft: Torchbft, members: Members
) -> None:
    files = members(4)
    before = {p: p.read_bytes() for f in files for p in f.parent.glob("peers/*/*")}
    before = {path: content for path, content in before.items() if path.name != "signed.toml"}
    old = load_run(files[0])
    request = newcomer_request(torchbft, files[0], "lab-4")
    assert torchbft("admit", files[0], request).code == 0
    for file in files[1:]:
        file.write_bytes(files[0].read_bytes())
        assert torchbft("admit", file).code == 0
    ran = torchbft("admit", files[0], *files[1:], "--json")
    assert ran.data["ready"] is True
    assert {path: path.read_bytes() for path in before} == before, "no key or certificate changed"
    new = load_run(files[0])
    assert new.members[:4] == old.members
    assert new.run_id != old.run_id


def test_request_goes_to_stdout(torchbft: Torchbft, tmp_path: Path) -> None:
    torchbft("init", tmp_path / "run.toml", "--name", "a")
    ran = torchbft("request", tmp_path / "run.toml", "--out", "-")
    assert ran.out.startswith("run = ")
    assert "[member]" in ran.out
    for key in (tmp_path / "peers" / "a").glob("*.key"):
        assert key.read_text().strip() not in ran.out


def newcomer_request(torchbft: Torchbft, run_file: Path, name: str = "new") -> Path:
    directory = run_file.parent.parent / f"at-{name}"
    directory.mkdir()
    (directory / "run.toml").write_bytes(run_file.read_bytes())
    torchbft("init", directory / "run.toml", "--name", name)
    return Path(torchbft("request", directory / "run.toml", "--json").data["request"])


@pytest.mark.parametrize(
    ("old", "new", "code"),
    [
        ('name = "new"', 'name = "now"', "bad-request-signature"),
        ("port = 7700", "port = 7701", "bad-request-signature"),
        ("power = 1", "power = 9", "bad-request-signature"),
        ("[member]", "[membre]", "invalid-request"),
        ("power = 1", "power = 1\nstake = 2", "invalid-request"),
    ],
)
def test_an_edited_request_is_rejected_and_changes_nothing(
    torchbft: Torchbft, members: Members, old: str, new: str, code: str
) -> None:
    (file,) = members(1)
    request = newcomer_request(torchbft, file)
    text = request.read_text()
    assert old in text
    request.write_text(text.replace(old, new))
    before = file.read_bytes()
    ran = torchbft("admit", file, request)
    ran.assert_error(code, f"error: {request}: ")
    assert len(ran.err.splitlines()) == 2
    assert file.read_bytes() == before


def test_a_request_for_extra_voting_power_is_rejected(torchbft: Torchbft, members: Members) -> None:
    """A member with 2^40 votes would decide alone, and signers could easily overlook it."""
    (file,) = members(1)
    newcomer_request(torchbft, file)
    entry = file.parent.parent / "at-new" / "peers" / "new" / "member.toml"
    entry.write_text(entry.read_text().replace("power = 1", f"power = {2**40}"))
    request = torchbft("request", file.parent.parent / "at-new" / "run.toml", "--json").data
    before = file.read_bytes()
    for command in (("admit", file), ("members", file, "admit")):
        ran = torchbft(*command, request["request"])
        ran.assert_error("invalid-request-power", "'new'", f"{2**40:,}")
    assert file.read_bytes() == before


def test_a_member_keeps_its_voting_power_when_its_address_changes(
    torchbft: Torchbft, members: Members
) -> None:
    (file,) = members(1)
    name = load_run(file).members[0].name
    file.write_text(file.read_text().replace("power = 1", "power = 3"))
    torchbft("init", file, "--name", name, "--host", "elsewhere.example.org")
    request = torchbft("request", file, "--json").data["request"]
    assert torchbft("admit", file, request).code == 0
    moved = load_run(file).member(name)
    assert (moved.host, moved.power) == ("elsewhere.example.org", 3)


def test_a_request_for_another_run_is_rejected_until_the_run_file_is_replaced(
    torchbft: Torchbft, members: Members, tmp_path: Path
) -> None:
    (file,) = members(1)
    other = tmp_path / "other" / "x" / "run.toml"
    other.parent.mkdir(parents=True)
    created = torchbft("init", other, "--name", "b")
    assert "torchbft request" in created.err
    ran = torchbft("admit", file, torchbft("request", other, "--json").data["request"])
    ran.assert_error("wrong-run", load_run(other).seed[:8], "hint: ")
    other.write_bytes(file.read_bytes())
    ran = torchbft("admit", file, torchbft("request", other, "--json").data["request"], "--json")
    assert ran.code == 0
    assert "b" in ran.data["members"]


def test_a_taken_name_is_rejected(torchbft: Torchbft, members: Members) -> None:
    (file,) = members(1)
    ran = torchbft("admit", file, newcomer_request(torchbft, file, "lab-0"))
    ran.assert_error("name-taken", "'lab-0'")


def test_a_member_can_change_its_port(torchbft: Torchbft, members: Members) -> None:
    files = members(2)
    assert torchbft("init", files[1], "--name", "lab-1", "--port", 9999).code == 0
    request = torchbft("request", files[1], "--json").data["request"]
    assert torchbft("admit", files[0], request).code == 0
    assert load_run(files[0]).member("lab-1").port == 9999


def test_a_non_member_cannot_sign(torchbft: Torchbft, members: Members, tmp_path: Path) -> None:
    (file,) = members(1)
    request = newcomer_request(torchbft, file)
    ran = torchbft("admit", request.parent / "run.toml")
    ran.assert_error("unknown-member", "'new'")


def test_a_different_key_with_a_members_name_cannot_sign(
    torchbft: Torchbft, members: Members
) -> None:
    (file,) = members(1)
    directory = file.parent / "peers" / "lab-0"
    for key in directory.glob("*.key"):
        key.unlink()
    torchbft("init", file, "--name", "lab-0")
    ran = torchbft("admit", file)
    ran.assert_error("key-not-in-roster", "identity", "'lab-0'")


def test_a_copy_with_different_settings_is_rejected(torchbft: Torchbft, members: Members) -> None:
    files = members(2)
    files[1].write_text(files[1].read_text().replace("rounds = 40", "rounds = 41"))
    ran = torchbft("admit", files[0], files[1])
    ran.assert_error("wrong-run", f"error: {files[1]}: ", load_run(files[1]).run_id.hex()[:16])


def test_a_forged_signature_in_a_copy_is_not_merged(torchbft: Torchbft, members: Members) -> None:
    files = members(2)
    text = files[0].read_text()
    unsigned = text[: text.index("[[signatures]]")]
    forged = f'{unsigned}[[signatures]]\nmember = "lab-1"\nsignature = "{"ab" * 64}"\n'
    files[0].write_text(unsigned)
    files[1].write_text(forged)
    assert torchbft("admit", files[0], files[1], "--json").data["signed_by"] == ["lab-0"]


GARBAGE = [b"\xff\xfe", b"[[[", b"", b"x" * 400_000, b"power = " + b"1" * 5000]


@pytest.mark.parametrize("content", GARBAGE, ids=range(len(GARBAGE)))
def test_garbage_files_are_rejected(torchbft: Torchbft, members: Members, content: bytes) -> None:
    (file,) = members(1)
    garbage = file.parent / "garbage.toml"
    garbage.write_bytes(content)
    ran = torchbft("admit", file, garbage)
    assert ran.code == 2
    assert ran.err.startswith(f"error: {garbage}: ")


def test_name_is_required_if_several_members_have_keys(torchbft: Torchbft, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    torchbft("init", file, "--name", "a")
    torchbft("init", file, "--name", "b")
    ran = torchbft("request", file)
    ran.assert_error("ambiguous-member", "a, b", "--name")
    assert torchbft("request", file, "--name", "b").code == 0


def test_a_directory_without_keys_is_rejected(
    torchbft: Torchbft, members: Members, tmp_path: Path
) -> None:
    (file,) = members(1)
    elsewhere = tmp_path / "elsewhere" / "run.toml"
    elsewhere.parent.mkdir()
    elsewhere.write_bytes(file.read_bytes())
    ran = torchbft("admit", elsewhere)
    ran.assert_error("no-keys", "torchbft init --name NAME", "identity.key")


def test_init_with_a_task_pins_its_code_data_and_initial_model(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    source = tmp_path / "task.py"
    source.write_text(TASK)
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", "--task", f"{source}:Tiny")
    assert ran.code == 0, ran.err
    run = load_run(tmp_path / "run.toml")
    task = load_task(f"{source}:Tiny", run.task.digest)
    assert run.task.start_root == start_state(task, run).root().hex()
    assert run.data.samples == 12
    assert len(run.data.digest) == 64


def test_init_rejects_a_missing_task_file(torchbft: Torchbft, tmp_path: Path) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", "--task", tmp_path / "no.py:X")
    ran.assert_error("bad-task-file", "no.py")
    assert not (tmp_path / "run.toml").exists()


TASK = """
import torch
from torchbft.pytorch.task import Task


class Tiny(Task):
    def __init__(self):
        self.train_set = torch.utils.data.TensorDataset(torch.zeros(12, 2), torch.zeros(12))

    def build_model(self):
        return torch.nn.Linear(2, 1)

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def loss(self, model, batch, rng):
        return model(batch[0]).square().mean()

    def evaluate(self, model):
        return 0.0, None
"""


def test_admit_checks_an_edited_rule_before_signing(torchbft: Torchbft, members: Members) -> None:
    file = members(4)[0]
    signed = file.read_text()
    default = load_run(file).aggregation.rule
    file.write_text(signed.replace(f'"{default}"', '"medain"'))
    ran = torchbft("admit", file)
    ran.assert_error("unknown-rule", "'medain'")
    assert load_run(file).countersigned_by() == ()
    file.write_text(signed.replace(f'"{default}"', '"krum"'))
    torchbft("admit", file).assert_error("rule-precondition", "krum", "median")
    file.write_text(signed.replace(f'"{default}"', '"median"'))
    assert "note: " not in torchbft("admit", file).err


@pytest.mark.parametrize("saved", ["checkpoints/round-1.safetensors", "replay/0/record"])
def test_admit_rejects_requests_once_the_run_has_started(
    torchbft: Torchbft, members: Members, saved: str
) -> None:
    (file,) = members(1)
    request = newcomer_request(torchbft, file)
    before = file.read_bytes()
    checkpoint = file.parent / "peers" / "lab-0" / saved
    checkpoint.parent.mkdir(parents=True)
    checkpoint.touch()
    ran = torchbft("admit", file, request)
    ran.assert_error("run-already-started", f"torchbft members {file} admit {request}")
    assert file.read_bytes() == before
    assert torchbft("admit", file).code == 0, "signing changes no content"
    mark = file.parent / "peers" / "lab-0" / "run-id"
    mark.write_text(load_run(file).run_id.hex())
    assert torchbft("admit", file, request).code == 2
    mark.write_text("00" * 32)
    assert torchbft("admit", file, request).code == 0, "the checkpoint is from another run"


def test_a_rotated_voting_key_can_be_used_in_the_next_run(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file, directory = tmp_path / "run.toml", tmp_path / "peers" / "a"
    assert torchbft("init", file, "--name", "a", "--private").code == 0
    first, second = keystore.oldest_voting_key(directory), keystore.create_rotated_key(directory)
    assert keystore.erase_key(directory, first.public)
    ran = torchbft("admit", file)
    ran.assert_error("key-not-in-roster", "voting", "'a'", "torchbft init --name a")
    assert torchbft("init", file, "--name", "a").code == 0
    request = torchbft("request", file, "--json").data["request"]
    assert torchbft("admit", file, request).code == 0
    assert load_run(file).member("a").voting == second.public.hex()
    load_run(file).check_signed()
