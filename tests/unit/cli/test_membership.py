"""init, request and admit: from nothing to a run file that n − f members signed."""

import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import DEFAULT_PAYLOAD_BUDGET, load_run
from torchbft.storage import keystore as entries

Torchbft = Callable[..., Any]
Members = Callable[[int], list[Path]]


def test_init_makes_keys_and_a_runnable_run_of_one(torchbft: Torchbft, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    ran = torchbft("init", file, "--name", "clinic-c", "--host", "c.example.org", "--port", 7711,
                   "--title", "scans", "--rounds", 9, "--inner-steps", 3, "--json")  # fmt: skip
    assert ran.code == 0
    run = load_run(file)
    run.check_signed()
    assert (run.name, run.training.rounds, run.training.inner_steps) == ("scans", 9, 3)
    member = run.member("clinic-c")
    assert (member.host, member.port) == ("c.example.org", 7711)
    assert ran.data["identity"] == member.identity
    assert ran.data["run_id"] == run.run_id.hex()
    assert ran.data["created_run"] is True
    assert "nobody can replay" in ran.err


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
    assert ran.code == 2
    assert "--disk-budget" in ran.err
    assert options[0] in ran.err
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
    ("options", "kind", "told"),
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
def test_a_run_between_hosts_is_ordered_by_cometbft_and_init_says_why(
    torchbft: Torchbft, tmp_path: Path, options: tuple[str, ...], kind: str, told: bool
) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", *options, "--json")
    assert ran.code == 0
    assert ran.data["ledger"] == load_run(tmp_path / "run.toml").ledger.kind == kind
    assert ("reached from other machines" in ran.err) == told
    assert ("--ledger embedded overrides" in ran.err) == told


def test_an_engine_of_no_such_name_is_refused_before_anything_is_made(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", "--ledger", "raft")
    assert ran.code == 2
    assert "no ordering engine is called 'raft'" in ran.err
    assert "--ledger embedded or cometbft" in ran.err
    assert list(tmp_path.iterdir()) == []


def test_the_engines_port_is_in_the_members_entry(torchbft: Torchbft, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    assert torchbft("init", file, "--name", "a", "--host", "h", "--ledger-port", 9).code == 0
    assert load_run(file).member("a").ledger_address == ("h", 9)
    ran = torchbft("init", tmp_path / "other.toml", "--name", "b", "--host", "h", "--port", 65_535)
    assert ran.code == 2
    assert "needs a ledger_port" in ran.err


def test_a_member_may_do_without_a_vote_but_not_all(torchbft: Torchbft, tmp_path: Path) -> None:
    first, second = tmp_path / "a" / "run.toml", tmp_path / "b" / "run.toml"
    alone = torchbft("init", first, "--name", "a", "--no-vote")
    assert alone.code == 2
    assert "needs a contributor and a validator" in alone.err
    assert torchbft("init", first, "--name", "a").code == 0
    second.parent.mkdir()
    second.write_bytes(first.read_bytes())
    assert torchbft("init", second, "--name", "b", "--port", 7709, "--no-vote").code == 0
    asked = torchbft("request", second, "--json").data["request"]
    assert torchbft("admit", first, asked).code == 0
    run = load_run(first)
    assert [member.name for member in run.validators] == ["a"]
    assert [member.name for member in run.contributors] == ["a", "b"]


def test_admitting_another_host_to_an_embedded_ledger_is_noted(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file, other = tmp_path / "a" / "run.toml", tmp_path / "b" / "run.toml"
    for path in (file, other):
        path.parent.mkdir()
    torchbft("init", file, "--name", "a", "--host", "h", "--ledger", "embedded")
    other.write_bytes(file.read_bytes())
    torchbft("init", other, "--name", "b", "--host", "i")
    asked = torchbft("request", other, "--name", "b", "--out", tmp_path / "b.toml")
    assert asked.code == 0
    ran = torchbft("admit", file, tmp_path / "b.toml")
    assert "different hosts" in ran.err
    assert "cometbft" in ran.err


def test_keys_are_readable_by_their_owner_alone(torchbft: Torchbft, tmp_path: Path) -> None:
    torchbft("init", tmp_path / "run.toml", "--name", "a")
    folder = tmp_path / "peers" / "a"
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in folder.glob("*.key")}
    assert modes == {"identity.key": 0o600, "voting.key": 0o600, "secret.key": 0o600}
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    contents = {path.read_text() for path in folder.glob("*.key")}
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
def test_options_of_a_new_run_are_not_dropped_where_there_is_one(
    torchbft: Torchbft, tmp_path: Path, options: tuple[object, ...], named: str
) -> None:
    file = tmp_path / "run.toml"
    torchbft("init", file, "--name", "a")
    before = file.read_bytes()
    ran = torchbft("init", file, "--name", "b", *options)
    assert ran.code == 2
    assert f"{file}: is there already (run 'run'), and {named} would change nothing" in ran.err
    assert "hint: leave" in ran.err
    assert not (tmp_path / "peers" / "b").exists()
    assert file.read_bytes() == before
    assert torchbft("init", file, "--name", "b", "--host", "h", "--port", 9).code == 0


def test_rule_and_codec_of_a_new_run_are_known_ones(torchbft: Torchbft, tmp_path: Path) -> None:
    for option, values in (("--rule", "trimmed_mean, krum"), ("--codec", "float32, bfloat16")):
        ran = torchbft("init", tmp_path / "run.toml", "--name", "a", option, "best")
        assert ran.code == 2
        assert values in ran.err
        assert list(tmp_path.iterdir()) == []
    given = ("--rule", "nnm+median", "--codec", "int8")
    assert torchbft("init", tmp_path / "run.toml", "--name", "a", *given).code == 0
    chosen = load_run(tmp_path / "run.toml").aggregation
    assert (chosen.rule, chosen.codec) == ("nnm+median", "int8")


def test_two_members_with_one_address_are_refused_by_name(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    first, second = tmp_path / "a.toml", tmp_path / "b" / "run.toml"
    torchbft("init", first, "--name", "lab-a", "--host", "Lab.example.org", "--port", 7700)
    second.parent.mkdir()
    second.write_bytes(first.read_bytes())
    for port, code in ((7700, 2), (7701, 0)):
        torchbft("init", second, "--name", "lab-b", "--host", "lab.example.org", "--port", port)
        asked = torchbft("request", second, "--json").data["request"]
        before = first.read_bytes()
        ran = torchbft("admit", first, asked)
        assert ran.code == code
        assert (first.read_bytes() == before) == (code == 2)
        if code:
            assert "'lab-a' and 'lab-b' both have the address lab.example.org:7700" in ran.err
            assert "hint: let one of them" in ran.err


def test_whoever_admits_is_told_that_copies_are_merged(torchbft: Torchbft, tmp_path: Path) -> None:
    first, second = tmp_path / "run.toml", tmp_path / "b" / "run.toml"
    torchbft("init", first, "--name", "lab-a", "--port", 7700)
    second.parent.mkdir()
    second.write_bytes(first.read_bytes())
    torchbft("init", second, "--name", "lab-b", "--port", 7701)
    ran = torchbft("admit", first, torchbft("request", second, "--json").data["request"])
    assert "all at once" in ran.err
    assert "merges their signatures: torchbft admit run.toml COPY" in ran.err


@pytest.mark.parametrize("name", ["Clinic", "-a", "a" * 33, "", "a b", "../x"])
def test_a_wrong_name_makes_nothing(torchbft: Torchbft, tmp_path: Path, name: str) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", name)
    assert ran.code == 2
    assert ran.err.startswith("error: ")
    assert list(tmp_path.iterdir()) == []


def test_a_key_open_to_others_is_refused(torchbft: Torchbft, tmp_path: Path) -> None:
    torchbft("init", tmp_path / "run.toml", "--name", "a")
    key = tmp_path / "peers" / "a" / "identity.key"
    key.chmod(0o644)
    ran = torchbft("request", tmp_path / "run.toml")
    assert ran.code == 2
    assert f"hint: chmod 600 {key}" in ran.err


def test_four_members_sign_one_content(torchbft: Torchbft, members: Members) -> None:
    files = members(4)
    run = load_run(files[0])
    run.check_signed()
    assert [m.name for m in run.members] == ["lab-0", "lab-1", "lab-2", "lab-3"]
    assert run.countersigned_by() == ("lab-0", "lab-1", "lab-2", "lab-3")
    assert {load_run(file).run_id for file in files} == {run.run_id}
    assert run.contributor_faults.f == 1


def test_admission_voids_earlier_signatures(torchbft: Torchbft, members: Members) -> None:
    files = members(3)
    newcomer = files[0].parent.parent / "new"
    newcomer.mkdir()
    (newcomer / "run.toml").write_bytes(files[0].read_bytes())
    torchbft("init", newcomer / "run.toml", "--name", "new")
    asked = torchbft("request", newcomer / "run.toml", "--json").data["request"]
    ran = torchbft("admit", files[0], asked, "--json")
    assert ran.data["signed_by"] == ["lab-0"]
    assert ran.data["needed"] == 3
    assert ran.data["ready"] is False
    assert "not yet by lab-1, lab-2, new" in ran.err
    with pytest.raises(ConfigError, match="1 of 3 needed"):
        load_run(files[0]).check_signed()


def test_signatures_gathered_apart_come_together(torchbft: Torchbft, members: Members) -> None:
    files = members(4)
    text = files[0].read_text()
    bare = text[: text.index("[[signatures]]")]
    for file in files:
        file.write_text(bare)
        assert torchbft("admit", file).code == 0
    ran = torchbft("admit", files[0], files[1], files[2], "--json")
    assert ran.data["signed_by"] == ["lab-0", "lab-1", "lab-2"]
    assert ran.data["ready"] is True


def test_c15_a_fifth_member_costs_the_others_a_signature_and_nothing_else(
    torchbft: Torchbft, members: Members
) -> None:
    files = members(4)
    before = {p: p.read_bytes() for f in files for p in f.parent.glob("peers/*/*")}
    old = load_run(files[0])
    asked = newcomer_asks(torchbft, files[0], "lab-4")
    assert torchbft("admit", files[0], asked).code == 0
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


def newcomer_asks(torchbft: Torchbft, run_file: Path, name: str = "new") -> Path:
    folder = run_file.parent.parent / f"at-{name}"
    folder.mkdir()
    (folder / "run.toml").write_bytes(run_file.read_bytes())
    torchbft("init", folder / "run.toml", "--name", name)
    return Path(torchbft("request", folder / "run.toml", "--json").data["request"])


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('name = "new"', 'name = "now"', "the signature of 'now' does not fit"),
        ("port = 7700", "port = 7701", "the signature of 'new' does not fit"),
        ("power = 1", "power = 9", "the signature of 'new' does not fit"),
        ("[member]", "[membre]", "is no request"),
        ("power = 1", "power = 1\nstake = 2", "is no request"),
    ],
)
def test_an_edited_request_is_refused_and_changes_nothing(
    torchbft: Torchbft, members: Members, old: str, new: str, message: str
) -> None:
    (file,) = members(1)
    asked = newcomer_asks(torchbft, file)
    text = asked.read_text()
    assert old in text
    asked.write_text(text.replace(old, new))
    before = file.read_bytes()
    ran = torchbft("admit", file, asked)
    assert ran.code == 2
    assert f"error: {asked}: {message}" in ran.err
    assert len(ran.err.splitlines()) == 2
    assert file.read_bytes() == before


def test_nobody_gets_more_than_one_vote_by_asking_for_it(
    torchbft: Torchbft, members: Members
) -> None:
    """One member with 2^40 votes would decide alone, and nobody reads each line of a roster."""
    (file,) = members(1)
    newcomer_asks(torchbft, file)
    entry = file.parent.parent / "at-new" / "peers" / "new" / "member.toml"
    entry.write_text(entry.read_text().replace("power = 1", f"power = {2**40}"))
    asked = torchbft("request", file.parent.parent / "at-new" / "run.toml", "--json").data
    before = file.read_bytes()
    for command in (("admit", file), ("vote", file, "admit")):
        ran = torchbft(*command, asked["request"])
        assert ran.code == 2
        assert "'new' asks for 1,099,511,627,776 votes, and a member has one" in ran.err
    assert file.read_bytes() == before


def test_a_member_that_moves_keeps_the_votes_that_the_run_file_gives_it(
    torchbft: Torchbft, members: Members
) -> None:
    (file,) = members(1)
    name = load_run(file).members[0].name
    file.write_text(file.read_text().replace("power = 1", "power = 3"))
    torchbft("init", file, "--name", name, "--host", "elsewhere.example.org")
    asked = torchbft("request", file, "--json").data["request"]
    assert torchbft("admit", file, asked).code == 0
    moved = load_run(file).member(name)
    assert (moved.host, moved.power) == ("elsewhere.example.org", 3)


def test_a_request_for_another_run_is_refused_and_the_hint_mends_it(
    torchbft: Torchbft, members: Members, tmp_path: Path
) -> None:
    (file,) = members(1)
    other = tmp_path / "other" / "x" / "run.toml"
    other.parent.mkdir(parents=True)
    made = torchbft("init", other, "--name", "b")
    assert "put its run file here instead" in made.err
    ran = torchbft("admit", file, torchbft("request", other, "--json").data["request"])
    assert ran.code == 2
    assert "is a request for another run" in ran.err
    assert "put in the place of its own" in ran.err
    other.write_bytes(file.read_bytes())
    ran = torchbft("admit", file, torchbft("request", other, "--json").data["request"], "--json")
    assert ran.code == 0
    assert "b" in ran.data["members"]


def test_a_taken_name_is_refused(torchbft: Torchbft, members: Members) -> None:
    (file,) = members(1)
    ran = torchbft("admit", file, newcomer_asks(torchbft, file, "lab-0"))
    assert ran.code == 2
    assert "the name 'lab-0' is taken by another key" in ran.err


def test_a_member_may_move(torchbft: Torchbft, members: Members) -> None:
    files = members(2)
    assert torchbft("init", files[1], "--name", "lab-1", "--port", 9999).code == 0
    asked = torchbft("request", files[1], "--json").data["request"]
    assert torchbft("admit", files[0], asked).code == 0
    assert load_run(files[0]).member("lab-1").port == 9999


def test_a_stranger_cannot_sign(torchbft: Torchbft, members: Members, tmp_path: Path) -> None:
    (file,) = members(1)
    asked = newcomer_asks(torchbft, file)
    ran = torchbft("admit", asked.parent / "run.toml")
    assert ran.code == 2
    assert "'new' is not in the roster" in ran.err


def test_another_key_under_ones_own_name_cannot_sign(torchbft: Torchbft, members: Members) -> None:
    (file,) = members(1)
    folder = file.parent / "peers" / "lab-0"
    for key in folder.glob("*.key"):
        key.unlink()
    torchbft("init", file, "--name", "lab-0")
    ran = torchbft("admit", file)
    assert ran.code == 2
    assert "the identity key of 'lab-0' is not the one in the roster" in ran.err


def test_a_copy_with_other_values_is_refused(torchbft: Torchbft, members: Members) -> None:
    files = members(2)
    files[1].write_text(files[1].read_text().replace("rounds = 40", "rounds = 41"))
    ran = torchbft("admit", files[0], files[1])
    assert ran.code == 2
    assert f"error: {files[1]}: is another run: its id is" in ran.err


def test_a_forged_signature_in_a_copy_is_not_taken_over(
    torchbft: Torchbft, members: Members
) -> None:
    files = members(2)
    text = files[0].read_text()
    bare = text[: text.index("[[signatures]]")]
    forged = f'{bare}[[signatures]]\nmember = "lab-1"\nsignature = "{"ab" * 64}"\n'
    files[0].write_text(bare)
    files[1].write_text(forged)
    assert torchbft("admit", files[0], files[1], "--json").data["signed_by"] == ["lab-0"]


GARBAGE = [b"\xff\xfe", b"[[[", b"", b"x" * 400_000, b"power = " + b"1" * 5000]


@pytest.mark.parametrize("content", GARBAGE)
def test_garbage_files_are_refused(torchbft: Torchbft, members: Members, content: bytes) -> None:
    (file,) = members(1)
    garbage = file.parent / "garbage.toml"
    garbage.write_bytes(content)
    ran = torchbft("admit", file, garbage)
    assert ran.code == 2
    assert ran.err.startswith(f"error: {garbage}: ")


def test_which_member_must_be_said_if_there_are_two(torchbft: Torchbft, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    torchbft("init", file, "--name", "a")
    torchbft("init", file, "--name", "b")
    ran = torchbft("request", file)
    assert ran.code == 2
    assert "holds the keys of a, b" in ran.err
    assert torchbft("request", file, "--name", "b").code == 0


def test_no_keys_at_all(torchbft: Torchbft, members: Members, tmp_path: Path) -> None:
    (file,) = members(1)
    lonely = tmp_path / "lonely" / "run.toml"
    lonely.parent.mkdir()
    lonely.write_bytes(file.read_bytes())
    ran = torchbft("admit", lonely)
    assert ran.code == 2
    assert "holds no member's keys" in ran.err
    assert "hint: new here: torchbft init --name NAME; a member already: bring back" in ran.err


def test_init_with_a_task_fixes_code_data_and_start(torchbft: Torchbft, tmp_path: Path) -> None:
    source = tmp_path / "task.py"
    source.write_text(TASK)
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", "--task", f"{source}:Tiny")
    assert ran.code == 0, ran.err
    run = load_run(tmp_path / "run.toml")
    from torchbft.pytorch.task import load_task, start_state

    task = load_task(f"{source}:Tiny", run.task.digest)
    assert run.task.start_root == start_state(task, run).root().hex()
    assert run.data.samples == 12
    assert len(run.data.digest) == 64


def test_init_with_a_task_that_is_not_there(torchbft: Torchbft, tmp_path: Path) -> None:
    ran = torchbft("init", tmp_path / "run.toml", "--name", "a", "--task", tmp_path / "no.py:X")
    assert ran.code == 2
    assert "no.py" in ran.err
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


def test_a_rule_edited_by_hand_is_looked_at_before_it_is_signed(
    torchbft: Torchbft, members: Members
) -> None:
    file = members(4)[0]
    signed = file.read_text()
    default = load_run(file).aggregation.rule
    file.write_text(signed.replace(f'"{default}"', '"medain"'))
    ran = torchbft("admit", file)
    assert ran.code == 2
    assert "no aggregation rule 'medain'" in ran.err
    assert load_run(file).countersigned_by() == ()
    file.write_text(signed.replace(f'"{default}"', '"krum"'))
    ran = torchbft("admit", file)
    assert ran.code == 0, "with more members it holds"
    assert "krum needs n >= 2f + 3" in ran.err
    file.write_text(signed.replace(f'"{default}"', '"median"'))
    assert "cannot be run" not in torchbft("admit", file).err


def test_the_run_file_of_a_run_that_has_begun_takes_in_nobody(
    torchbft: Torchbft, members: Members
) -> None:
    (file,) = members(1)
    asked = newcomer_asks(torchbft, file)
    before = file.read_bytes()
    checkpoint = file.parent / "peers" / "lab-0" / "checkpoints" / "round-1.safetensors"
    checkpoint.parent.mkdir()
    checkpoint.touch()
    ran = torchbft("admit", file, asked)
    assert ran.code == 2
    assert f"torchbft vote {file} admit {asked}" in ran.err
    assert file.read_bytes() == before
    assert torchbft("admit", file).code == 0, "signing changes no content"
    mark = file.parent / "peers" / "lab-0" / "run-id"
    mark.write_text(load_run(file).run_id.hex())
    assert torchbft("admit", file, asked).code == 2
    mark.write_text("00" * 32)
    assert torchbft("admit", file, asked).code == 0, "the folder held another run"


def test_who_rotated_its_voting_key_brings_the_new_one_into_the_next_run(
    torchbft: Torchbft, tmp_path: Path
) -> None:
    file, folder = tmp_path / "run.toml", tmp_path / "peers" / "a"
    assert torchbft("init", file, "--name", "a").code == 0
    first, second = entries.oldest_voting_key(folder), entries.create_rotated_key(folder)
    assert entries.erase_key(folder, first.public)
    refused = torchbft("admit", file)
    assert refused.code == 2
    assert "the voting key of 'a' is not the one in the roster" in refused.err
    assert "torchbft init --name a" in refused.err
    assert torchbft("init", file, "--name", "a").code == 0
    asked = torchbft("request", file, "--json").data["request"]
    assert torchbft("admit", file, asked).code == 0
    assert load_run(file).member("a").voting == second.public.hex()
    load_run(file).check_signed()
