"""The run file: strict, signed by content, and clear about what is wrong."""

import hashlib

import msgspec
import pytest

from checks import raises
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import (
    DEFAULT_PAYLOAD_BUDGET,
    Data,
    Ledger,
    RunSpec,
    Storage,
    Training,
    connection_id,
    connection_key,
    dump_run,
    load_run,
    new_member,
    parse_run,
)

KEYS = [
    (SigningKey.derive(b"s" * 32, f"i{i}"), SigningKey.derive(b"s" * 32, f"v{i}")) for i in range(4)
]


def run(signers: int = 3, **fields: object) -> RunSpec:
    members = tuple(new_member(f"peer-{i}", a, b) for i, (a, b) in enumerate(KEYS))
    spec = RunSpec(name="test", seed="ab" * 32, members=members, **fields)  # type: ignore[arg-type]
    for i in range(signers):
        spec = spec.signed(f"peer-{i}", KEYS[i][0])
    return spec


@pytest.mark.parametrize(
    ("fields", "budget"),
    [
        ({"version": 1}, None),
        ({"version": 2}, DEFAULT_PAYLOAD_BUDGET),
        ({"version": 2, "storage": Storage(payload_budget_bytes=5)}, 5),
        ({"version": 2, "storage": Storage(archive=True, payload_budget_bytes=5)}, None),
    ],
)
def test_only_version_2_runs_without_archive_have_a_budget(
    fields: dict[str, object], budget: int | None
) -> None:
    text = dump_run(run(**fields))
    assert ("[storage]" in text) == ("storage" in fields)
    assert parse_run(text).payload_budget == budget


def test_the_storage_table_is_signed() -> None:
    text = dump_run(run(version=2, storage=Storage(archive=True)))
    parse_run(text).check_signed()
    with pytest.raises(ConfigError):
        parse_run(text.replace("archive = true", "archive = false")).check_signed()


def test_a_version_1_run_cannot_have_a_storage_table() -> None:
    with raises(ConfigError, "needs-version-2"):
        parse_run(dump_run(run(storage=Storage())))


def test_dump_and_parse_round_trip() -> None:
    spec = run()
    again = parse_run(dump_run(spec))
    assert again == spec
    assert again.run_id == spec.run_id
    again.check_signed()


def test_signatures_and_comments_do_not_change_the_run_but_values_do() -> None:
    spec = run()
    assert run(0).run_id == spec.run_id
    assert parse_run("# a comment\n" + dump_run(spec)).run_id == spec.run_id
    edited = parse_run(dump_run(spec).replace("learning_rate = 0.7", "learning_rate = 0.8"))
    assert edited.run_id != spec.run_id
    with raises(ConfigError, "not-signed"):
        edited.check_signed()


def test_too_few_signatures_and_signatures_of_outsiders_do_not_count() -> None:
    with raises(ConfigError, "not-signed"):
        run(2).check_signed()
    with raises(ConfigError, "not-signed"):
        run(2).signed("outsider", SigningKey.generate()).check_signed()
    with raises(ConfigError, "not-signed"):
        run(2).signed("peer-3", KEYS[0][0]).check_signed()


@pytest.mark.parametrize(
    ("old", "new", "names"),
    [
        ("rounds = 40", "rounds = 0", "training.rounds"),
        ("rounds = 40", "rounds = 'x'", "training.rounds"),
        ("rounds = 40", "surprise = 1", "surprise"),
        ("version = 1", "version = 9", "version 9"),
        ("version = 1", f"version = 0x{'f' * 5000}", "version"),
        ("version = 1", f"version = {'9' * 5000}", "too many digits"),
        ("f = -1", "f = 2", "fault-bound"),
        ("f = -1", f"f = 0x{'f' * 5000}", "f: expected int"),
        ('name = "peer-1"', 'name = "Peer 1"', "members"),
        ('name = "peer-1"', 'name = "peer-0"', "member-order"),
        ('name = "peer-1"', 'name = "peer-9"', "member-order"),
        ('kind = "embedded"', 'kind = "magic"', "ledger.kind"),
        ("momentum = 0.5", "momentum = nan", "outer.momentum"),
        ('codec = "float32"', f'codec = "{"x" * 257}"', "aggregation.codec"),
        ("m_min = 0", f"m_min = {2**70}", "m_min"),
        ("samples = 0", f"samples = {2**70}", "samples"),
        ("inner_steps = 20", f"inner_steps = {2**40}", "35,184,372,088,832 samples"),
        ('name = "test"', 'name = "\\u001b[2J"', "run-name"),
    ],
)
def test_a_wrong_value_is_named(old: str, new: str, names: str) -> None:
    text = dump_run(run())
    assert old in text
    with pytest.raises((ConfigError, PreconditionError)) as caught:
        parse_run(text.replace(old, new, 1))
    assert names == caught.value.code or names in str(caught.value)


HOSTS = (
    "",
    "localhost",
    "c.example.org.",
    "my_host-1",
    "192.0.2.7",
    "::1",
    "fe80::1%eth0",
    "::ffff:1.2.3.4",
)
NO_HOSTS = (
    "a..b",
    "a..b:1",
    ".a",
    "x" * 64,
    "a b",
    "a\n",
    "\x1b[2J",
    "ü.org",
    "a/b",
    "[::1]",
    "a." * 127,
)


@pytest.mark.parametrize("host", [*HOSTS, *NO_HOSTS])
def test_hosts_are_validated(host: str) -> None:
    """Resolving an invalid name would raise UnicodeError instead of OSError."""
    spec = run()
    moved = msgspec.structs.replace(spec.members[1], host=host, port=7700)
    spec = msgspec.structs.replace(spec, members=(spec.members[0], moved, *spec.members[2:]))
    if host in HOSTS:
        spec.check()
    else:
        with raises(ConfigError, "invalid-host"):
            spec.check()


def test_a_round_goes_over_its_data_a_bounded_number_of_times() -> None:
    """Each pass is an entry in the ledger's state: one sample for 2^40 steps would fill memory."""
    few = run(training=Training(inner_steps=32, batch_size=32), data=Data(samples=1))
    few.check()
    with raises(ConfigError, "too-many-samples"):
        msgspec.structs.replace(few, training=Training(inner_steps=33, batch_size=32)).check()


def test_a_voting_key_that_its_identity_did_not_certify_is_rejected() -> None:
    spec = run()
    stolen = msgspec.structs.replace(spec.members[0], voting="cd" * 32)
    with raises(ConfigError, "key-certificate"):
        parse_run(dump_run(msgspec.structs.replace(spec, members=(stolen, *spec.members[1:]))))


@pytest.mark.parametrize("text", ["", "[[", "a = 1", "\0", "members = 3"])
def test_garbage_is_one_clear_error(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_run(text)


def test_files_that_cannot_be_read(tmp_path) -> None:
    with raises(ConfigError, "run-file-unreadable"):
        load_run(tmp_path / "none.toml")
    path = tmp_path / "run.toml"
    path.write_bytes(b"name = 'caf\xe9'")
    with raises(ConfigError, "run-file-unreadable"):
        load_run(path)
    path.write_bytes(b"#" * 600_000)
    with raises(ConfigError, "oversized"):
        load_run(path)


def test_an_unknown_member_gets_a_hint() -> None:
    with raises(ConfigError, "unknown-member") as caught:
        run().member("outsider")
    assert "admit" in caught.value.hint


def groups(**change: object) -> RunSpec:
    """A run on CometBFT with one member a host, and the second one changed."""
    members = [
        new_member(f"peer-{i}", a, b, host=f"host-{i}", port=7700) for i, (a, b) in enumerate(KEYS)
    ]
    members[1] = msgspec.structs.replace(members[1], **change)
    ledger = Ledger(kind="cometbft")
    return RunSpec(name="test", seed="ab" * 32, members=tuple(members), ledger=ledger)


def test_the_engines_port_follows_the_members_unless_it_is_given() -> None:
    assert groups().members[1].ledger_address == ("host-1", 7701)
    assert groups(ledger_port=9).members[1].ledger_address == ("host-1", 9)
    groups().check()


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"ledger_id": ""}, "ledger-id"),
        ({"ledger_id": connection_id(KEYS[0][0])}, "ledger-id"),
        ({"port": 65_535}, "ledger-port"),
        ({"ledger_port": 7700}, "ledger-port"),
        ({"host": "host-0", "port": 7701}, "ledger-port"),
    ],
)
def test_cometbft_needs_distinct_ids_and_ports(change: dict[str, object], code: str) -> None:
    run = groups(**change)
    with raises(ConfigError, code):
        run.check()
    msgspec.structs.replace(run, ledger=Ledger()).check()


def test_the_connection_key_is_derived_from_the_identity() -> None:
    identity = KEYS[0][0]
    key = connection_key(identity)
    assert key.public != identity.public
    assert connection_id(identity) == hashlib.sha256(key.public).hexdigest()[:40]
    assert new_member("peer-0", *KEYS[0]).ledger_id == connection_id(identity)
