"""What the session backend adds to Django's contract, which run_django_suites checks."""

from datetime import timedelta

import pytest
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpResponse
from django.test import RequestFactory

from twisted_kv import Unavailable
from twisted_kv.django import get_clerk
from twisted_kv.django.sessions import SessionStore


@pytest.fixture
def session(app: str) -> SessionStore:
    session = SessionStore()
    session["user"] = "ada"
    session.set_expiry(1000)
    session.save()
    return session


def test_a_session_is_one_expiring_key_that_does_not_reveal_its_id(app: str, session: SessionStore) -> None:
    [(key, value)] = get_clerk().items(f"{app}/")
    assert key.startswith(f"{app}/session/") and session.session_key[:8] not in key + value
    assert 900 < get_clerk().entry(key).ttl <= 1000
    assert SessionStore(session.session_key)["user"] == "ada"
    session.set_expiry(timedelta(seconds=-1))
    session.save()
    assert get_clerk().count(f"{app}/") == 0


def test_a_slow_request_does_not_undo_a_logout(session: SessionStore) -> None:
    SessionStore(session.session_key).flush()
    with pytest.raises(UpdateError):
        session.save()
    assert not session.exists(session.session_key)


@pytest.mark.parametrize("cookie", ["unknown-session", "x" * 10_000, "\ud800" * 8])
def test_a_visitor_cannot_choose_the_id(app: str, cookie: str) -> None:
    session = SessionStore(cookie)
    session["a"] = 1
    session.save()
    assert session.session_key != cookie and not session.exists(cookie)


@pytest.mark.slow
def test_an_outage_is_an_error_and_not_a_logout(app: str, session: SessionStore, store, change_settings) -> None:
    def view(request):
        try:
            return HttpResponse(request.session["user"])
        except Unavailable:
            return HttpResponse(status=503)

    request = RequestFactory().get("/", headers={"cookie": f"sessionid={session.session_key}"})
    change_settings(TWISTED_KV={"APP": app, "TIMEOUT": 0.2})
    store.pause()
    try:
        response = SessionMiddleware(view)(request)
    finally:
        store.resume()
    assert (response.status_code, dict(response.cookies)) == (503, {})
    change_settings(TWISTED_KV={"APP": app, "TIMEOUT": 120})
    assert SessionMiddleware(view)(request).content == b"ada"
