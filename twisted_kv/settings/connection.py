"""Decides which store a Clerk or a command connects to, and with which credentials.

The first of these sources that names a store is used: a running test store, the arguments or options, the environment,
and the local ``kv-node``. Within one source, settings that may mean different stores or users are an error.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final, NamedTuple, Self

from twisted_kv.common.constants import CONTROLLERS_VARIABLE, NODE_ENDPOINT, TLS_NODE_ENDPOINT
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.settings.client_environment import read_credentials_file, read_secret, with_secret_file
from twisted_kv.settings.credentials import Credentials
from twisted_kv.settings.default_store import find_test_stores
from twisted_kv.storage.home_paths import expand_home
from twisted_kv.transport.endpoints import Endpoints, split_list
lazy from twisted_kv.settings.host_access import read_access

VARIABLES: Final = frozendict(
    controllers=CONTROLLERS_VARIABLE,
    credentials_file="TWISTED_KV_CREDENTIALS",
    data="TWISTED_KV_DATA",
    tls_ca="TWISTED_KV_TLS_CA",
    tls_cert="TWISTED_KV_TLS_CERT",
    tls_key="TWISTED_KV_TLS_KEY",
    tls_label="TWISTED_KV_TLS_LABEL",
    user="TWISTED_KV_USER",
    secret_file="TWISTED_KV_SECRET_FILE",
)
"""The environment variable of each setting."""
_BUNDLES: Final = ("data", "credentials_file")
"""Each of these provides both addresses and credentials."""
_LOGINS: Final = (("tls_cert", "tls_key"), ("user", "secret_file"))
_TLS: Final = ("tls_ca", "tls_label", *_LOGINS[0], *_LOGINS[1])
_ALTERNATIVES: Final = (_LOGINS, _LOGINS[::-1], (_BUNDLES[:1], _BUNDLES[1:]), (_BUNDLES[1:], _BUNDLES[:1]))


class Store(NamedTuple):
    """The endpoints of a store's controllers, and the credentials for them, or None without TLS."""

    endpoints: Sequence[str]
    credentials: Credentials | None


@dataclass(frozen=True)
class ConnectionSettings:
    """The settings of a client. Its properties raise BadRequest if they conflict, or if a file cannot be used.

    Attributes:
        controllers: client endpoints. An item may list several, separated by commas.
        credentials_file, data: a credentials file, or a host's directory.
        tls_ca, tls_cert, tls_key, tls_label, user: the parts of a ``Credentials`` object.
        secret_file: the file that contains the user's password, or - for standard input.
        given_credentials: a program's ``Credentials`` object.
        test_store: whether a running test store replaces the store that the other settings name.
        inherited: the names of the settings that come from the environment.
    """

    controllers: tuple[str, ...] = ()
    credentials_file: str | None = None
    data: str | None = None
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    tls_label: str | None = None
    user: str | None = None
    secret_file: str | None = None
    given_credentials: Credentials | None = None
    test_store: bool = True
    inherited: frozenset[str] = frozenset()

    @classmethod
    def from_environment(cls) -> Self:
        """Return the settings in the environment. An empty variable counts as unset."""
        found: dict[str, Any] = {name: text for name, each in VARIABLES.items() if (text := os.environ.get(each))}
        if "controllers" in found:
            found["controllers"] = (found["controllers"],)
        return cls(**found, inherited=frozenset(found))

    def with_options(self, options: Mapping[str, Any]) -> Self:
        """Return these settings, overridden by the options that have a value.

        A credentials file or a host's directory replaces all settings from the environment. A login replaces a
        certificate, and the other way round.
        """
        given = {name: value for name, value in options.items() if value}
        dropped = {*self.inherited} if given.keys() & {*_BUNDLES} else set()
        dropped.update(*[other for one, other in _ALTERNATIVES if given.keys() & {*one}])
        defaults = {name: getattr(ConnectionSettings, name) for name in dropped}
        return replace(self, **defaults | given, inherited=self.inherited - dropped - given.keys())

    def find_store(self) -> Store:
        """Return the store to connect to now."""
        if (endpoint := self.find_test_store()) is not None:
            return Store((endpoint,), None)
        return Store(self._endpoints, self._credentials)

    def find_credentials(self) -> Credentials | None:
        """Return only the credentials of ``find_store``."""
        return self._credentials if self.find_test_store() is None else None

    def find_test_store(self) -> str | None:
        """Return the endpoint of the test store that replaces the real one, or None."""
        if not self.test_store or not (running := find_test_stores()):
            return None
        return self._listed[0] if self.names_test_store() else running[-1]

    def names_test_store(self) -> bool:
        """Return whether an argument or option selects one of the running test stores."""
        return "controllers" not in self.inherited and len(self._listed) == 1 and self._listed[0] in find_test_stores()

    @cached_property
    def _listed(self) -> list[str]:
        return [endpoint.strip() for text in self.controllers for endpoint in split_list(text) if endpoint.strip()]

    @cached_property
    def _bundle(self) -> Store:
        if self.data is not None and self.credentials_file is not None:
            raise self._conflict(*_BUNDLES)
        if self.data is not None:
            return Store(*read_access(self.data))
        return (
            Store((), None) if self.credentials_file is None else Store(*read_credentials_file(self.credentials_file))
        )

    @cached_property
    def _endpoints(self) -> Sequence[str]:
        if self.controllers and not self._listed:
            raise BadRequest("at least one controller is needed")
        bundle = next((name for name in _BUNDLES if getattr(self, name)), None)
        if bundle and "controllers" in self.inherited and {*self._listed}.isdisjoint(self._bundle.endpoints):
            raise self._conflict("controllers", bundle)
        default = NODE_ENDPOINT if self.tls_ca is None and self.given_credentials is None else TLS_NODE_ENDPOINT
        if not (endpoints := self._listed or (self._bundle.endpoints if bundle else [default])):
            raise BadRequest(f"{self.credentials_file} lists no controller")
        return tuple(endpoints)

    @cached_property
    def _credentials(self) -> Credentials | None:
        if self.given_credentials is not None:
            return self.given_credentials
        named = [name for name in (*_BUNDLES, *_TLS) if getattr(self, name)]
        is_plain = self._listed and not any(endpoint.startswith("tls:") for endpoint in self._listed)
        if is_plain and "controllers" not in self.inherited and self.inherited.issuperset(named):
            return None  # the environment's credentials are for another store
        if self.tls_ca is None:
            if part := next((name for name in named if name in _TLS), None):
                ca = VARIABLES["tls_ca"] if part in self.inherited else "--tls-ca"
                raise BadRequest(f"credentials need {ca}, the certificate authority of the servers")
            return self._bundle.credentials
        if "tls_ca" in self.inherited and named[0] in _BUNDLES:
            raise self._conflict(named[0], "tls_ca")
        return self._read_login(self.tls_ca)

    def _read_login(self, authority: str) -> Credentials:
        if self.user is not None and self.tls_cert is not None:
            raise self._conflict("user", "tls_cert")
        if (self.user is None) != (self.secret_file is None):
            names = [VARIABLES[name] if self.inherited & {*_LOGINS[1]} else option_name(name) for name in _LOGINS[1]]
            raise BadRequest(f"a login needs both {' and '.join(names)}")
        try:
            files = [file and expand_home(file) for file in (self.tls_cert, self.tls_key)]
            secret = self.secret_file and read_secret(self.secret_file)
            credentials = Credentials(expand_home(authority), files[0], files[1], self.user, secret, self.tls_label)
        except ValueError as error:
            raise BadRequest(str(error)) from None
        return with_secret_file(credentials, self.secret_file)

    def _conflict(self, *settings: str) -> BadRequest:
        names = [VARIABLES[name] if name in self.inherited else option_name(name) for name in settings]
        return BadRequest(f"{' and '.join(names)} exclude each other: drop one")


def client_settings(controllers: Endpoints | None, credentials: object, test_store: bool = True) -> ConnectionSettings:
    """Return the settings of a client with these arguments. Raises WrongType or BadRequest if they are invalid."""
    listed: Any = () if controllers is None else (controllers,) if isinstance(controllers, str) else controllers
    listed = tuple(listed) if isinstance(listed, Iterable) and not isinstance(listed, bytes) else (listed,)
    if not all(isinstance(endpoint, str) for endpoint in listed):
        raise WrongType("controllers are Twisted client endpoint strings, such as tcp:127.0.0.1:7000")
    if controllers is not None and not listed:
        raise BadRequest("at least one controller is needed")
    options: dict[str, Any] = {"controllers": listed}
    if isinstance(credentials, str | os.PathLike):
        options["credentials_file"] = os.fspath(credentials)
    else:
        options["given_credentials"] = credentials
    return replace(ConnectionSettings.from_environment().with_options(options), test_store=test_store)


def option_name(setting: str) -> str:
    """Return the command-line option of a setting other than ``controllers``."""
    return "--credentials" if setting == "credentials_file" else f"--{setting.replace('_', '-')}"
