"""Counts the requests that a server with authentication rejects, by role and reason, for its metrics.

Roles and reasons are constants, never a name that a client chose, because they become metric labels. The role
"stranger" is a client that is not authenticated. These are the reasons:

- "unknown": the client is not authenticated.
- "certificate": its certificate belongs to another cluster, or to a host that was removed.
- "login": the name or password is wrong.
- "logins": too many logins have failed.
- "verb": the client's role may not make this call.
- "claim": a server tried to act for another server.
- "rights": the user does not have permission for a key.
- "requests": the user has exceeded ``--requests-per-second``.
"""

from collections.abc import Mapping
from typing import Any, Final, Protocol

UNAUTHENTICATED: Final = "stranger"
ROLES: Final = (UNAUTHENTICATED, "peer", "controller", "group", "host", "admin", "user")
UNKNOWN, CERTIFICATE, LOGIN, LOGINS = "unknown", "certificate", "login", "logins"
VERB, CLAIM, RIGHTS, REQUESTS = "verb", "claim", "rights", "requests"
REASONS: Final = (UNKNOWN, CERTIFICATE, LOGIN, LOGINS, VERB, CLAIM, RIGHTS, REQUESTS)


class ICertificate(Protocol):
    """The server's certificate (transport/tls)."""

    def ends_at(self) -> float: ...
    @property
    def file_problem(self) -> str: ...


class RefusalCounters:
    """The number of refusals since the process started.

    Attributes:
        certificate: the server's certificate, or None without TLS.
        etcd: the ``--etcd`` listener, which counts its own calls, or None if there is none.
    """

    def __init__(self, certificate: ICertificate | None = None) -> None:
        self._refused: dict[tuple[str, str], int] = {}
        self.certificate = certificate
        self.etcd: Any = None

    @property
    def refused(self) -> Mapping[tuple[str, str], int]:
        """The number of refusals, by (role, reason)."""
        return self._refused

    def count(self, role: str, reason: str) -> None:
        """Count one refusal."""
        assert role in ROLES and reason in REASONS, (role, reason)
        self._refused[role, reason] = self._refused.get((role, reason), 0) + 1
