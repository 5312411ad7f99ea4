"""Settings with other values than the defaults. A name can be a field of any of the nested settings."""

from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS

knobs_with = DEFAULT_KNOBS.changed


def machine_settings(**changes):
    return knobs_with(**changes).member.machine
