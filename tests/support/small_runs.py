"""The settings of small runs, for tests that start no node."""

from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec, Training, new_member


def run_of(peers=1, *, private=False, samples=96, codec=None, **settings):
    """Return a run for ``SoloNode`` or ``LocalSwarm``. A module binds its sizes with ``partial``.

    Args:
        peers: The number of members.
        private: Whether each member has data of its own.
        samples: The size of the shared dataset.
        codec: The codec, if not ``float32``.
        **settings: Keys of the table ``[training]``, and other tables of the run file.
    """
    from torchbft.pytorch.solo import local_run  # the tests of protocols need no trainer

    training = {key: settings.pop(key) for key in Training.__struct_fields__ if key in settings}
    data = {"mode": "private"} if private else {"samples": samples}
    if codec:
        settings["aggregation"] = {**settings.get("aggregation", {}), "codec": codec}
    return local_run(peers, training=training, data=data, **settings)


def identity_key(name):
    return SigningKey.derive(b"\1" * 32, name)


def voting_key(name):
    return SigningKey.derive(bytes(32), name)


def run_among(names, *, identity=identity_key, voting=voting_key, seed="07" * 32, **fields):
    """Return an unsigned run of these members, whose keys follow from their names."""
    members = tuple(new_member(name, identity(name), voting(name)) for name in names)
    fields.setdefault("version", LATEST_VERSION)
    return RunSpec(name="test", seed=seed, members=members, **fields)
