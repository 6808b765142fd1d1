"""What release 0.4.0 stored in format version 5 verifies.

``recording/record.py`` made the archives, and shows the settings of each.
"""

from torchbft.cli.main import main
from torchbft.primitives.runspec import load_run
from torchbft.verify.run import verify


def test_a_run_behind_a_relay_has_the_defaults(stored_run):
    directory = stored_run("v5-relayed")
    run = load_run(directory / "run.toml")
    assert run.relays
    assert run.training.cooldown
    assert run.aggregation.codec == "compact"
    assert verify(directory).checked["screened rounds"] > 0


def test_doctor_probes_the_address_to_which_a_member_has_moved(stored_run, capsys):
    main(["doctor", str(stored_run("v5-sites")), "--name", "m0"])
    assert "reach m3: 127.0.0.1:24390" in capsys.readouterr().out
