"""Metrics in the views, exports of any round, and the commands that keep, stop and continue."""

import json
import shutil
from types import SimpleNamespace

import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace
from safetensors.torch import load_file

from checks import raises
from parallel_commands import run_together
from run_directories import VERIFIED, SimulatedRun
from torchbft.cli.main import main
from torchbft.features.metrics.interface import signed
from torchbft.net.ports import free_ports
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Metrics, dump_run, load_run, new_member
from torchbft.primitives.screening import Screening
from torchbft.primitives.site_metrics import CountedSites, SiteReport
from torchbft.pytorch.round.script.privacy import PrivacyLedger
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.weights_pin import pin_parent_state
from torchbft.report.html import render
from torchbft.report.run_view import load_run_view
from torchbft.runfile.continuation import child_of, with_settings
from torchbft.signing.continuation import proposal
from torchbft.signing.continuation.handover import hand_over
from torchbft.signing.continuation.proposal import check_offer, describe, propose
from torchbft.signing.round_choice import RoundChoice
from torchbft.storage.metrics_file import METRICS_FILE, append_record
from torchbft.storage.peer_keys import WEIGHTS_FILE, PeerKeys
from torchbft.storage.run_archive import archive_previous_run
from torchbft.tensors.state import AgreedState
from torchbft.verify.findings import Findings
from torchbft.verify.parent import check_parent
from torchbft.verify.signed_checkpoint import read_ledger
from torchbft.verify.signed_ledger import SignedLedger

LOSSES = [3.0, 1.0, 2.0]
MARKUP = "<script>[red]\x1b[2J"


class RunOnFreePorts(SimulatedRun):
    def _spec(self, rounds, model):
        spec = super()._spec(rounds, model)
        pairs = zip(spec.members, free_ports(4), strict=True)
        spec = replace(spec, members=tuple(replace(x, port=port) for x, port in pairs))
        for name in VERIFIED:
            spec = spec.signed(name, self.keys[name])
        return spec


@pytest.fixture(scope="module")
def finished(request):
    run = RunOnFreePorts(len(LOSSES), version=getattr(request, "param", LATEST_VERSION))
    run.run()
    return run


@pytest.fixture
def place(finished, tmp_path):
    """A finished run with keys, all updates, and only its last checkpoint."""
    (tmp_path / "run").mkdir()
    place = finished.write(tmp_path / "run")
    for name in VERIFIED:
        folder = place / "peers" / name
        PeerKeys(finished.keys[name], finished.voting[name], SigningKey.generate()).save(folder)
        (folder / "run-id").write_text(finished.spec.run_id.hex())
        for number, loss in enumerate(LOSSES):
            append_record(folder, SiteReport(number, name, {"loss": loss, "dice": loss}))
    return place


@pytest.fixture
def command(capsys):
    def run(*words, code=0):
        capsys.readouterr()
        returned, (out, err) = main([*map(str, words)]), capsys.readouterr()
        assert returned == code, err
        return (json.loads(out) if "--json" in words and not code else out), err

    return run


@pytest.mark.parametrize(
    ("options", "number"),
    [("--round 0", 0), ("--best", 1), ("--metric dice", 0), ("--metric min:dice", 1), ("", 2)],
)
def test_any_round_of_an_archive_is_exported_with_its_signed_root(place, command, options, number):
    result, _ = command("export", place, "--json", *options.split())
    assert result["round"] == number + 1
    assert result["root"] == read_ledger(place).rounds[number].root.hex()


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("--round 7", "no-such-round"),
        ("--metric dize", "unknown-metric"),
        ("--round 1 --best", "conflicting"),
    ],
)
def test_a_round_that_does_not_exist_is_an_error(place, command, options, code):
    assert code in command("export", place, *options.split(), code=2)[1]


def test_only_signed_reports_choose_the_best_round_and_deleting_them_shows(finished, place):
    ledger = read_ledger(place)
    _, unsigned = RoundChoice(best=True).choose(ledger)
    assert ["not signed" in text for text in unsigned] == [True]
    ledger.run = replace(ledger.run, metrics=Metrics())
    first, *_, last = ledger.folders
    for number, loss in enumerate([2.0, 3.0, 1.0]):
        for name, key in finished.voting.items():
            report = SiteReport(number, name, {"loss": loss})
            append_record(last, signed(report, finished.spec.run_id, key))
    append_record(first, CountedSites(0, (first.name,), 0))
    forged = SiteReport(0, first.name, {"loss": 0.0})
    append_record(first, signed(forged, finished.spec.run_id, SigningKey.generate()))
    checkpoint, unsigned = RoundChoice(best=True).choose(ledger)
    assert (checkpoint.state.round - 1, unsigned) == (2, [])

    lines = (last / METRICS_FILE).read_text().splitlines(keepends=True)
    (last / METRICS_FILE).write_text("".join(lines[: -len(VERIFIED)]))
    checkpoint, unsigned = RoundChoice(best=True).choose(ledger)
    assert (checkpoint.state.round - 1, len(unsigned)) == (0, 1)


def test_a_gossip_run_has_no_best_round():
    with raises(ConfigError, "gossip-unsupported"):
        RoundChoice(best=True).checkpoint(SimpleNamespace(run=SimpleNamespace(is_gossip=True)))


def test_a_round_whose_updates_were_altered_is_not_exported(place, command):
    for path in place.glob("peers/*/payloads/0/*"):
        data = path.read_bytes()
        path.write_bytes(data[:-40] + bytes(40))
    assert "round-not-kept" in command("export", place, "--round", 1, code=4)[1]
    err = command("export", place, "--best", code=4)[1]
    assert "round-not-kept" in err
    assert "--round 2" in err, "the best one that is kept"
    assert not (place / "export").exists()


def test_the_direction_of_a_doubtful_metric_is_asked_for(place, command):
    for number, value in enumerate([0.2, 0.9, 0.5]):
        append_record(place / "peers/peer-a", SiteReport(number, "peer-a", {"top1": value}))
    export = "export", place, "--name", "peer-a", "--best", "--metric"
    assert "unknown-direction" in command(*export, "top1", code=2)[1]
    assert command(*export, "max:top1", "--json")[0]["round"] == 2


def test_keep_changes_the_metric_of_the_best_round(place, command):
    keep = "keep", place / "run.toml", "--name", "peer-a", "--json"
    command(*keep, "--best", "max:loss", "--round", 5, "--round", 6)
    result, _ = command(*keep, "--release", 5, "--budget", "1GB")
    assert (result["policy"]["rounds"], result["budget_bytes"], result["stored"]) == (
        [6],
        10**9,
        [2],
    )
    assert command("export", place, "--best", "--name", "peer-a", "--json")[0]["round"] == 1


def test_the_views_show_every_site_and_keep_names_as_text(place, finished, command):
    for name in VERIFIED[1:]:
        shutil.rmtree(place / "peers" / name)
    (place / "run.toml").write_text(dump_run(replace(finished.spec, version=4, metrics=Metrics())))
    folder = place / "peers" / "peer-a"
    (folder / "run-id").unlink()
    append_record(folder, CountedSites(2, VERIFIED, 1))
    for site, loss in zip(VERIFIED[1:], (4.0, 6.0, 1e100), strict=True):
        append_record(folder, SiteReport(2, site, {"loss": loss, MARKUP: 1.0}))
    append_record(folder, SiteReport(3, "peer-d", {"loss": 0.0}))
    metrics = command("status", place, "--json")[0]["metrics"]
    assert (metrics["round"], metrics["summary"]["loss"], len(metrics["sites"])) == (2, 5.0, 4)
    text, _ = command("status", place)
    assert "<script>[red]\ufffd[2J" in text
    assert "\x1b" not in text
    page = render(load_run_view(place))
    assert "&lt;script&gt;[red]" in page
    assert "<script>[red]" not in page


@pytest.mark.parametrize("finished", [1], indirect=True)
def test_a_version_1_run_cannot_be_stopped_by_vote(place, command):
    assert "stop-unsupported" in command("stop", place / "run.toml", "--name", "peer-a", code=2)[1]


def apart(place):
    """Give each member a directory of its own."""
    for name in VERIFIED:
        shutil.copytree(place / "peers" / name, place.parent / name / "peers" / name)
        shutil.copy(place / "run.toml", place.parent / name)
    return [place.parent / name for name in VERIFIED]


def test_one_command_per_member_continues_a_run_and_a_late_member_uses_a_copy(place, command):
    *sites, late = apart(place)
    parent = load_run(place / "run.toml")
    options = ["--best --rounds 7 --set outer.learning_rate=0.25", *["--from peer-a"] * 2]
    run_together([
        ["continue", site / "run.toml", "--yes", "--wait", 3, *words.split()]
        for site, words in zip(sites, options, strict=True)
    ])  # fmt: skip
    _, err = command("continue", late / "run.toml", "--file", sites[0] / "run.toml", "--yes")
    assert "outer.learning_rate: 0.7 -> 0.25" in err
    assert "discarding 1 later" in err
    assert "--from NAME" in command("continue", late / "run.toml", "--yes")[1]

    (child,) = {replace(load_run(x / "run.toml"), signatures=()) for x in (*sites, late)}
    assert (child.parent.run_id, child.parent.round) == (parent.run_id.hex(), 1)
    assert (child.members, child.training.rounds) == (parent.members, 7)
    load_run(late / "run.toml").check_signed()
    assert not check_parent(child, late, Findings()).unchecked

    (earlier,) = late.glob("earlier/*")
    command("verify", earlier)
    best = load_file(command("export", earlier, "--best", "--json")[0]["weights"])
    start = AgreedState.load(late / "peers" / "peer-d" / WEIGHTS_FILE)
    assert all(torch.equal(best[name], x) for name, x in start.state_dict().items())


def test_yes_alone_does_not_sign_an_unknown_proposal(place, command):
    assert (
        "--from" in command("continue", place / "run.toml", "--name", "peer-a", "--yes", code=2)[1]
    )


def test_a_member_does_not_wait_for_its_own_proposal(place, command):
    words = "continue", place / "run.toml", "--name", "peer-a", "--from", "peer-a"
    assert "conflicting-options" in command(*words, code=2)[1]


def after_move(place, name, **address):
    ledger = read_ledger(place)
    seats = (replace(x, **address) if x.name == name else x for x in ledger.state.members)
    ledger.state = replace(ledger.state, members=tuple(seats))
    return ledger


def test_a_proposal_that_undoes_a_move_shows_it(place):
    ledger = after_move(place, "peer-b", host="new.example.org")
    honest = propose(ledger, place, RoundChoice(), [], "").run
    assert "members.peer-b" not in describe(honest, ledger)
    undone = replace(honest, members=ledger.run.members)
    assert 'members.peer-b.host: "new.example.org" ->' in describe(undone, ledger)


@pytest.mark.parametrize("number", [1, 2])
def test_signers_and_exporters_are_warned_only_of_the_chosen_model(
    place, number, monkeypatch, capsys
):
    monkeypatch.setattr(SignedLedger, "model_warnings", lambda _, x: ["unchecked"] * (x == 2))
    ledger = read_ledger(place)
    run = propose(ledger, place, RoundChoice(number), [], "").run
    assert ("warning: unchecked" in describe(run, ledger)) == (number == 2)
    main(["export", str(place), "--round", str(number), "--out", str(place / "model")])
    assert capsys.readouterr().err.count("warning: unchecked") == (number == 2)


@pytest.mark.parametrize(
    ("settings", "excluded", "warning"),
    [
        ([], {"peer-d": 12}, None),
        (["screening.excluded="], UNSET, "has excluded peer-d"),
        (["screening.excluded.peer-d=48"], {"peer-d": 48}, "excludes peer-d"),
    ],
)
def test_an_exclusion_carries_over_or_signers_are_warned(
    place, settings, excluded, warning, monkeypatch
):
    ledger = read_ledger(place)
    monkeypatch.setattr(
        proposal, "child_of", lambda *x: replace(child_of(*x), screening=Screening())
    )
    monkeypatch.setattr(proposal, "_exclusions", lambda *_: {"peer-d": 12})
    run = propose(ledger, place, RoundChoice(), settings, "").run
    assert run.screening.excluded == excluded
    warnings = [x for x in describe(run, ledger).splitlines() if "warning" in x and "exclude" in x]
    assert [warning in text for text in warnings] == [True] * bool(warning)


def test_a_move_to_another_members_address_does_not_block_a_continuation(place):
    victim = load_run(place / "run.toml").member("peer-a")
    ledger = after_move(place, "peer-d", port=victim.port)
    with pytest.raises(ConfigError) as caught:
        propose(ledger, place, RoundChoice(), [], "")
    assert "--set members." in caught.value.hint
    run = propose(ledger, place, RoundChoice(), ["members.peer-d.port=9"], "").run
    check_offer(run, ledger, place)


def forgeries(ledger, run, directory):
    other = ledger.model_after(0)[1]
    yield "weights of another round", pin_parent_state(run, other, directory)[0]
    yield "a root that was not signed", replace(run, parent=replace(run.parent, root="ab" * 32))
    yield "another parent", replace(run, parent=replace(run.parent, run_id="ab" * 32))
    sybil = new_member("peer-e", SigningKey.generate(), SigningKey.generate(), port=9)
    yield "a new member", replace(run, members=(*run.members, sybil))
    yield "a member less", replace(run, members=run.members[1:])
    yield "more votes", replace(run, members=(replace(run.members[0], power=9), *run.members[1:]))


def test_a_forged_proposal_is_neither_signed_nor_verified(place):
    ledger = read_ledger(place)
    run = propose(ledger, place, RoundChoice(), [], "").run
    check_offer(run, ledger, place)
    earlier = place / "earlier" / ledger.run.run_id.hex()[:16]
    assert check_parent(run, place, Findings()).unchecked
    for directory in (earlier, earlier.with_name("ab" * 8)):
        directory.mkdir(parents=True)
        shutil.copy(place / "run.toml", directory)
    for what, forged in forgeries(ledger, run, place):
        with raises(ConfigError, "bad-parent"):
            check_offer(forged, ledger, place)
        check_parent(forged, place, findings := Findings())
        assert findings.problems, what


@pytest.mark.parametrize(
    "setting",
    [
        "outer.lr=1",
        "outer.momentum=2",
        "seed=0",
        "members.peer-a.power=9",
        "members.z.port=1",
        "f",
        "f.x=1",
        "audit=",
    ],
)
def test_a_bad_setting_is_rejected(finished, setting):
    with raises(ConfigError, "bad-setting"):
        with_settings(finished.spec, [setting])


def test_settings_take_values_as_a_shell_passes_them(finished):
    settings = [
        "aggregation.rule=median",
        "aggregation.member_weights.peer-a=5",
        "metrics.shared=true",
    ]
    run = with_settings(finished.spec, [*settings, "members.peer-b.host = b.example.org"])
    assert (run.aggregation.rule, run.aggregation.member_weights) == ("median", {"peer-a": 5})
    assert (run.shares_metrics, run.member("peer-b").host) == (True, "b.example.org")
    assert with_settings(run, ["metrics="]).metrics == finished.spec.metrics


def test_signing_an_edited_run_file_warns_that_it_starts_from_scratch(place, command):
    admit = "admit", place / "run.toml", "--name", "peer-a"
    assert "from scratch" not in command(*admit)[1]
    (place / "run.toml").write_text(
        (place / "run.toml").read_text().replace("rounds = 3", "rounds = 9")
    )
    assert "torchbft continue" in command(*admit)[1]


def test_init_and_doctor_say_what_the_cap_does(tmp_path, command):
    weights = [f"--member-weight={x}" for x in ("a=20,000", "b=30", "c=30", "d=30")]
    init = "--name", "a", "--private", "--port", *free_ports(1), *weights
    _, err = command("init", tmp_path / "capped" / "run.toml", *init)
    assert "a 30.8 %, b 23.1 %" in err
    assert "--trust-all" in err
    _, err = command("init", tmp_path / "run.toml", *init, "--preset", "fedavg")
    run = load_run(tmp_path / "run.toml")
    assert (run.f, run.aggregation.rule, run.outer.momentum, "capped" in err) == (
        0,
        "mean",
        0,
        False,
    )
    assert "a 99.6 %" in command("doctor", tmp_path / "run.toml")[0]


@pytest.mark.parametrize("entries", [["a"], ["a=0"], ["a=0.5"], ["A B=1"], ["a=1", "a=2"]], ids=str)
def test_a_bad_member_weight_is_rejected(tmp_path, command, entries):
    weights = [f"--member-weight={entry}" for entry in entries]
    _, err = command("init", tmp_path / "run.toml", "--name", "a", "--private", *weights, code=2)
    assert "invalid-member-weight" in err


def test_the_privacy_accountant_carries_over(place):
    folder, ledger = place / "peers" / "peer-a", read_ledger(place)
    accountant = pytest.importorskip("opacus.accountants").RDPAccountant
    spent, restored = accountant(), accountant()
    spent.step(noise_multiplier=1.0, sample_rate=0.1)
    assert not PrivacyLedger([spent], ledger.run, folder, Ranks()).save()
    chosen = propose(ledger, folder, RoundChoice(0), [], "")
    hand_over(place / "run.toml", folder, ledger, chosen.run, chosen.start)
    archive_previous_run(folder, chosen.run.run_id)
    assert PrivacyLedger([restored], chosen.run, folder, Ranks()).restore()
    assert restored.get_epsilon(1e-5) == spent.get_epsilon(1e-5) > 0

    restored.step(noise_multiplier=1.0, sample_rate=0.1)
    assert not PrivacyLedger([restored], chosen.run, folder, Ranks()).save()
    ledger = SignedLedger(ledger.run, place)
    again = propose(ledger, folder, RoundChoice(0), [], "", abandoned=chosen.run)
    hand_over(place / "run.toml", folder, ledger, again.run, again.start, abandoned=chosen.run)
    archive_previous_run(folder, again.run.run_id)
    total = accountant()
    assert PrivacyLedger([total], again.run, folder, Ranks()).restore()
    assert total.get_epsilon(1e-5) == restored.get_epsilon(1e-5) > spent.get_epsilon(1e-5)


@pytest.mark.parametrize(("choice", "number"), [(RoundChoice(), 0), (RoundChoice(2), 2)])
def test_a_replaced_run_keeps_its_rollback_unless_a_round_is_chosen(place, choice, number):
    ledger = read_ledger(place)
    folder = place / "peers" / VERIFIED[0]
    rollback = propose(ledger, folder, RoundChoice(0), [], "")
    again = propose(ledger, folder, choice, [], "", abandoned=rollback.run)
    assert again.run.parent.round == number
