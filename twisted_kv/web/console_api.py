"""The console's requests: log in and out, read keys, and plan and make changes. ``console_auth`` authorizes them.

The arguments are in a header, as percent-encoded JSON: requests have no body here, and a page of another site cannot
set such a header. Errors are one line.
"""

import json
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final
from urllib.parse import unquote

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.web.server import Request

from twisted_kv.errors import BadRequest, KVError, NotAuthorized, Overloaded
from twisted_kv.listeners.access.control import Login
from twisted_kv.listeners.restricted_http import HttpAnswer, Page, header_text
from twisted_kv.operations.cluster_status.activity import Activity, visible_to
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.web.console_actions import ControllerFunctions, list_servers, make_change, plan
from twisted_kv.web.console_auth import ConsoleAuth
from twisted_kv.web.console_keys import KeyFunctions, change_job, read_failed_jobs, read_keys, read_queues, read_value

JSON: Final = b"application/json"
HEADER: Final = "x-twisted-kv"
POSTS: Final = (
    b"login",
    b"logout",
    b"plan",
    b"act",
    b"servers",
    b"keys",
    b"value",
    b"queues",
    b"failed",
    b"job",
    b"activity",
)


class ConsoleApi:
    """Handles the requests of one console.

    Args:
        get_auth: returns the ConsoleAuth, or None until the directories are open, when nobody can log in.
        names: returns functions of a ControllerClerk, for a caller.
        report: returns the last known status of the cluster.
        key_functions: returns functions that read keys, for a caller.
        activity: returns the hot keys, busy users and slow calls, unfiltered.
    """

    log = Logger(__name__)

    def __init__(
        self,
        get_auth: Callable[[], ConsoleAuth | None],
        names: Callable[[str], ControllerFunctions],
        report: Callable[[], ClusterReport],
        key_functions: Callable[[str], KeyFunctions] = lambda caller: {},
        activity: Callable[[], Awaitable[Activity]] | None = None,
    ) -> None:
        self._activity = activity
        self._get_auth = get_auth
        self._names = names
        self._report = report
        self._key_functions = key_functions

    @property
    def pages(self) -> Mapping[bytes, Page]:
        """The pages, by name."""
        return {
            b"me": self._get_login,
            b"login": self._post_page(self._log_in),
            b"logout": self._post_page(self._log_out),
            b"plan": self._post_page(self._plan),
            b"act": self._post_page(self._make_change),
            b"servers": self._post_page(self._list_servers),
            b"keys": self._post_page(self._read_keys),
            b"value": self._post_page(self._read_value),
            b"queues": self._post_page(self._read_queues),
            b"failed": self._post_page(self._read_failed_jobs),
            b"job": self._post_page(self._change_job),
            b"activity": self._post_page(self._read_activity),
        }

    def _get_login(self, request: Request) -> HttpAnswer:
        gate = self._get_auth()
        person = None if gate is None else self._find_login(gate, request, renews=False)
        return _json_answer(
            {
                "way_in": None if gate is None else gate.login_method(),
                "name": None if person is None else person.name,
                "may_change": gate is not None and person is not None and gate.may_change(person),
                "shows_keys": gate is not None and gate.shows_keys,
            }
            | ({"is_starting": True} if gate is None else {})
        )

    def _post_page(self, page: Callable[[ConsoleAuth, Request, dict[str, Any]], Any]) -> Page:
        def answer(request: Request) -> Deferred[HttpAnswer]:
            return Deferred.fromCoroutine(self._handle_post(page, request))

        return answer

    async def _handle_post(
        self, page: Callable[[ConsoleAuth, Request, dict[str, Any]], Any], request: Request
    ) -> HttpAnswer:
        gate = self._get_auth()
        if gate is None:
            return _error_answer("the server has not opened its directories yet", 503)
        if header_text(request, "origin") != origin_of(request):
            return _error_answer("only the console's own page may send this request", 403)
        try:
            return _json_answer(await page(gate, request, _parse_arguments(request)))
        except NotAuthorized as error:
            if page != self._log_in:  # a failed login was logged already
                gate.access.log_refused_user("console", request.getClientAddress(), "", error.text)
            return _error_answer(error.text, 403)
        except Overloaded as error:
            request.setHeader(b"retry-after", b"%d" % math.ceil(error.retry_after))
            return _error_answer(error.text, 429)
        except KVError as error:
            return _error_answer(f"{type(error).__name__}: {error.text}", 409 if error.definite else 502)

    async def _log_in(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        name, secret = ("", "") if gate.is_open else (asked.get("name"), asked.get("secret"))
        if not isinstance(name, str) or not isinstance(secret, str):
            raise BadRequest("a login needs a name and a password")
        person, token = await gate.log_in(request.getClientAddress(), name, secret)
        _set_cookie(request, token)
        self.log.info("{name} logged in to the console", event="console_login", name=person.name or "a local user")
        return {"name": person.name}

    async def _log_out(self, gate: ConsoleAuth, request: Request, _: dict[str, Any]) -> dict[str, Any]:
        gate.log_out(_token(request))
        _set_cookie(request, "")
        return {}

    async def _plan(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        return await plan(self._names(self._require_administrator(gate, request).caller), asked, self._report())

    async def _list_servers(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        return await list_servers(self._names(self._require_administrator(gate, request).caller), asked)

    async def _make_change(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        person = self._require_administrator(gate, request)
        made = await make_change(self._names(person.caller), asked)
        if "host" in made:  # the history of the hosts and the audit log record it
            return made
        if "group" in made:
            self.log.info(
                "{name} changed the servers of {group} in the console",
                event="console_changed_servers",
                name=person.name or "a local user",
                group=made["group"],
            )
            return made
        self.log.info(
            "{name} created configuration {num} in the console",
            event="console_acted",
            name=person.name or "a local user",
            num=made["configuration"],
        )
        return made

    async def _read_keys(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        caller = self._require_reader(gate, request).caller
        return await read_keys(self._key_functions(caller), gate.access.users(), caller, asked)

    async def _read_value(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        return await read_value(self._key_functions(self._require_reader(gate, request).caller), asked)

    async def _read_queues(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        """Return the queues. A poll does not renew the login, and its expiry is not logged as an access denial."""
        is_poll = bool(asked.get("is_poll"))
        if is_poll and self._find_login(gate, request, renews=False) is None:
            return {"queues": None}
        return await read_queues(self._key_functions(self._require_reader(gate, request, not is_poll).caller))

    async def _read_failed_jobs(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        caller = self._require_reader(gate, request).caller
        return await read_failed_jobs(self._key_functions(caller), gate.access.users(), caller, asked)

    async def _change_job(self, gate: ConsoleAuth, request: Request, asked: dict[str, Any]) -> dict[str, Any]:
        return await change_job(self._key_functions(self._require_reader(gate, request).caller), asked)

    async def _read_activity(self, gate: ConsoleAuth, request: Any, _: dict[str, Any]) -> dict[str, Any]:
        """Return the activity. The page polls this, so an expired login is not logged as an access denial."""
        person = self._find_login(gate, request, renews=False)
        if person is None or not gate.shows_keys or self._activity is None:
            return {"activity": None}
        gate.access.admit(person.caller)
        return {"activity": visible_to(await self._activity(), gate.access.users(), person.caller)}

    def _require_reader(self, gate: ConsoleAuth, request: Request, renews: bool = True) -> Login:
        person = self._require_login(gate, request, renews)
        if not gate.shows_keys:
            raise NotAuthorized("this server cannot read keys: use the console of a member of a group")
        return person

    def _require_administrator(self, gate: ConsoleAuth, request: Request) -> Login:
        person = self._require_login(gate, request)
        if not gate.may_change(person):
            raise NotAuthorized("only an administrator may do this, at a controller")
        return person

    def _require_login(self, gate: ConsoleAuth, request: Request, renews: bool = True) -> Login:
        person = self._find_login(gate, request, renews)
        if person is None:
            gate.access.count_unknown()
            raise NotAuthorized("not logged in, or the login has expired")
        gate.access.admit(person.caller)
        return person

    def _find_login(self, gate: ConsoleAuth, request: Any, renews: bool) -> Login | None:
        return gate.find(_token(request), request.channel.transport, renews)


def origin_of(request: Request) -> str:
    """Return the origin of the console, as browsers write it."""
    return f"{'https' if request.isSecure() else 'http'}://{header_text(request, 'host')}"


def _parse_arguments(request: Request) -> dict[str, Any]:
    try:
        asked = json.loads(unquote(header_text(request, HEADER), errors="strict"))
    except ValueError, RecursionError:
        raise BadRequest(f"the header {HEADER} contains no JSON") from None
    if not isinstance(asked, dict):
        raise BadRequest(f"the JSON in the header {HEADER} is not an object")
    return asked


def _cookie(request: Any) -> bytes:
    # Browsers send the cookies of one port to all ports of a host.
    return b"twisted-kv-%d" % getattr(request.getHost(), "port", 0)


def _token(request: Request) -> str:
    return (request.getCookie(_cookie(request)) or b"").decode("ascii", "replace")


def _set_cookie(request: Request, token: str) -> None:
    request.addCookie(
        _cookie(request),
        token.encode(),
        path=b"/console/",
        max_age=None if token else b"0",
        secure=request.isSecure(),
        httpOnly=True,
        sameSite=b"strict",
    )


def _json_answer(value: Mapping[str, Any]) -> HttpAnswer:
    return HttpAnswer(json.dumps(value).encode(), 200, JSON)


def _error_answer(text: str, status: int) -> HttpAnswer:
    return HttpAnswer(json.dumps({"error": text}).encode(), status, JSON)
