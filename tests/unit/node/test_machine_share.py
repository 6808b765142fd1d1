"""The local settings, and how nodes divide a machine."""

import multiprocessing
from contextlib import closing

import pytest
from msgspec.structs import replace

from checks import raises
from torchbft.node import machine_share
from torchbft.node.machine_share import MachineShare
from torchbft.primitives import machine
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import Audit
from torchbft.pytorch.solo import local_run

GB = 10**9


@pytest.mark.parametrize("name", [machine.THREADS, machine.SAVE_EVERY, machine.STATE_IN_MEMORY])
@pytest.mark.parametrize("value", ["-1", "2.5", "many", "99999", "²"])
def test_a_bad_setting_is_rejected_with_its_name_and_value(name, value, monkeypatch):
    monkeypatch.setenv(name, value)
    with raises(ConfigError, "bad-local-setting") as caught:
        LocalSettings.from_environment()
    assert name in str(caught.value)
    assert value in str(caught.value)


def test_settings_may_be_padded_capitalized_or_empty(monkeypatch):
    monkeypatch.setenv(machine.THREADS, "")
    monkeypatch.setenv(machine.SAVE_EVERY, " 12\r")
    monkeypatch.setenv(machine.STATE_IN_MEMORY, "Off")
    assert LocalSettings.from_environment() == LocalSettings(0, 12, False)


def test_an_audited_run_saves_every_round():
    settings = LocalSettings(save_every=5)
    assert settings.save_every_in(local_run(4)) == 5
    assert settings.save_every_in(replace(local_run(4), audit=Audit(0.1))) == 1


@pytest.fixture
def system(tmp_path, monkeypatch):
    """Return a function that writes the files of /proc and of the cgroups."""
    monkeypatch.setattr(machine, "PROC", tmp_path / "proc")
    monkeypatch.setattr(machine, "CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(machine.os, "sched_getaffinity", lambda _: range(16), raising=False)

    def write(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    write({"proc/meminfo": "MemTotal: 99 kB\nMemAvailable: 8000000 kB\n"})
    return write


def test_the_limits_of_a_parent_cgroup_count(system):
    assert (machine.usable_cores(), machine.available_memory()) == (16, 8_192_000_000)
    own = {"cgroup/job/task/cpu.max": "max 100000\n", "cgroup/job/task/memory.max": "max\n"}
    stat = f"anon {2 * GB}\nfile {9 * GB}\nshmem {GB}\n"
    parent = {"cpu.max": "250000 100000\n", "memory.max": f"{4 * GB}\n", "memory.stat": stat}
    system({"proc/self/cgroup": "0::/job/task\n"} | own)
    system({f"cgroup/job/{name}": text for name, text in parent.items()})
    assert (machine.usable_cores(), machine.available_memory()) == (3, GB)


def test_the_limits_of_cgroups_version_1_count(system):
    system({"proc/self/cgroup": "4:cpu,cpuacct:/docker/x\n3:memory:/docker/x\n"})
    system({"cgroup/cpu/cpu.cfs_quota_us": "200000\n", "cgroup/cpu/cpu.cfs_period_us": "100000\n"})
    memory = {"memory.limit_in_bytes": f"{3 * GB}\n", "memory.stat": f"total_rss {GB}\n"}
    system({f"cgroup/memory/{name}": text for name, text in memory.items()})
    assert (machine.usable_cores(), machine.available_memory()) == (2, 2 * GB)


@pytest.mark.usefixtures("system")
def test_nodes_on_one_machine_share_it_until_one_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr("torchbft.node.machine_share.SHARED_DIRECTORY", tmp_path)
    monkeypatch.setattr(machine_share, "RECOUNT_SECONDS", 0.0)
    context = multiprocessing.get_context("fork")
    has_started = context.Event()

    def neighbour():
        with closing(MachineShare(LocalSettings())):
            has_started.set()
            context.Event().wait(60)

    with closing(MachineShare(LocalSettings())) as share:
        assert (share.threads(), share.may_hold(3 * GB, 0)) == (16, True)
        other = context.Process(target=neighbour)
        other.start()
        assert has_started.wait(60)
        assert (share.threads(), share.may_hold(3 * GB, 0)) == (8, False)
        other.kill()
        other.join()
        assert share.threads() == 16
        share.settings = LocalSettings(threads=3)
        assert share.threads() == 3


def test_a_machine_with_little_memory_gets_few_threads(system, tmp_path, monkeypatch):
    monkeypatch.setattr("torchbft.node.machine_share.SHARED_DIRECTORY", tmp_path)
    system({"proc/meminfo": "MemAvailable: 600000 kB\n"})
    with closing(MachineShare(LocalSettings())) as share:
        assert share.threads() == 2
