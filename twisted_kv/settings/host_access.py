"""Reads the addresses and the administrator's certificate from a host's directory (operations/hosts/host_directory)."""

from pathlib import Path
from typing import Final

import msgspec

from twisted_kv.errors import BadRequest
from twisted_kv.settings.credentials import Credentials
from twisted_kv.state_machine.hosts import HostRow
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.storage.home_paths import expand_home
from twisted_kv.storage.read_only import process_with_lock

RECORD_FILE: Final = "host.json"
TLS_FOLDER: Final = "tls"
START_ADVICE: Final = "start one with twistd -n kv-host --data DIR, and name the same directory here"


class _Assignment(msgspec.Struct):
    row: HostRow
    peers: dict[int, dict[int, str]] = {}


class _Record(msgspec.Struct):
    """The part of a HostRecord that a client needs."""

    assignment: _Assignment


def tls_files(tls: Path, name: str) -> tuple[Path, Path, Path]:
    """Return the paths of the CA certificate, the named certificate and its key."""
    return tls / "ca.pem", tls / f"{name}.pem", tls / "host.key"


def read_access(path: str) -> tuple[list[str], Credentials | None]:
    """Return the endpoints and administrator credentials that are stored in a host's directory.

    Raises:
        BadRequest: this is not the directory of a host in a cluster, or it cannot be read.
    """
    try:
        directory = Path(expand_home(path))
        assignment = msgspec.json.decode((directory / RECORD_FILE).read_bytes(), type=_Record).assignment
    except FileNotFoundError, NotADirectoryError:
        is_running = process_with_lock(str(directory)) is not None
        advice = f"found one with twisted-kv --data {path} host init" if is_running else START_ADVICE
        raise BadRequest(f"{path} is not the directory of a host in a cluster: {advice}") from None
    except OSError as error:
        text = f"{error.filename}: {error.strerror}; --data needs the rights of the user that runs the host"
        raise BadRequest(text) from None
    except ValueError as error:
        raise BadRequest(f"{path} cannot be used as the directory of a host: {error}") from None
    if assignment.row.state == "removed":
        raise BadRequest(f"the host of {path} was removed from its cluster: give this command on another host")
    address = assignment.row.address
    endpoints = [address.endpoint(), *filter(None, assignment.peers.get(CONTROLLERS, {}).values())]
    return endpoints, Credentials(*tls_files(directory / TLS_FOLDER, "admin")) if address.scheme == "tls" else None
