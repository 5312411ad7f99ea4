"""The shared Clerk, and the checks of the settings that work with every Django version."""

import asyncio
import gc
import os
import weakref

import django
import pytest
from asgiref.sync import async_to_sync
from django.core.cache import cache
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command

from twisted_kv.common.constants import CONTROLLERS_VARIABLE
from twisted_kv.django import get_async_clerk, get_clerk
from twisted_kv.settings.client_environment import CredentialsFile

OURS = {"BACKEND": "twisted_kv.django.Cache"}


@pytest.fixture
def outside_tests(monkeypatch, store) -> None:
    """Make the settings count, and leave no usable store in the environment."""
    monkeypatch.setattr("twisted_kv.settings.connection.find_test_stores", list)
    monkeypatch.setenv(CONTROLLERS_VARIABLE, "unix:/none")


@pytest.mark.parametrize(
    ("values", "code", "text"),
    [
        ({"TWISTED_KV": "tcp:127.0.0.1:1"}, "E001", "Expected `object`"),
        ({"TWISTED_KV": {"NAME": "shop"}}, "E001", "unknown field `NAME`"),
        ({"TWISTED_KV": {"APP": "a/b"}}, "E001", "not a valid application name"),
        ({"TWISTED_KV": {"TIMEOUT": 0}}, "E001", "timeout"),
        ({"TWISTED_KV": {"CONTROLLERS": "localhost"}}, "E001", "localhost"),
        ({"TWISTED_KV": {"CREDENTIALS": "/none.toml"}}, "E001", "/none.toml cannot be read"),
        ({"TWISTED_KV": {"CREDENTIALS": {"user": "a"}}}, "E001", "CREDENTIALS must be"),
        ({"CACHES": {"default": {**OURS, "LOCATION": "redis://a"}}}, "E002", "LOCATION must be a name"),
        ({"CACHES": {"default": {**OURS, "OPTIONS": {"MAX_ENTRIES": 1}}}}, "E002", "evicting quota"),
        ({"CACHES": {"default": {**OURS, "OPTIONS": {"READ_TIMEOUT": 0}}}}, "E002", "READ_TIMEOUT"),
        ({"SESSION_ENGINE": "django.contrib.sessions.backends.cache"}, "W001", "logged out"),
        ({"SESSION_ENGINE": "django.contrib.sessions.backends.cached_db"}, "W002", "session IDs"),
        ({"SESSION_ENGINE": "twisted_kv.django.sessions.SessionStore"}, "E007", "not a session engine"),
    ],
)
def test_check_reports_invalid_settings(outside_tests, change_settings, values, code: str, text: str) -> None:
    assert run_checks() == []
    change_settings(**values)
    [problem] = run_checks()
    assert problem.id == f"twisted_kv.{code}" and text in problem.msg


def test_a_url_never_becomes_part_of_a_key(app: str, change_settings) -> None:
    change_settings(CACHES={"default": {**OURS, "LOCATION": "redis://:password@host"}})
    with pytest.raises(ImproperlyConfigured):
        cache.set("k", 1)


@pytest.mark.skipif(django.VERSION >= (6, 0), reason="it needs Django 5.2")
def test_tasks_need_django_6(app: str, change_settings) -> None:
    change_settings(TASKS={"default": {"BACKEND": "twisted_kv.django.TaskBackend"}})
    assert [problem.id for problem in run_checks()] == ["twisted_kv.E006"]
    with pytest.raises(CommandError, match=r"need Django 6\.0"):
        call_command("kvworker")


def test_the_settings_name_the_store(outside_tests, change_settings, store, tmp_path) -> None:
    (file := tmp_path / "app.toml").write_text(CredentialsFile((store.endpoint,)).text)
    change_settings(TWISTED_KV={"CONTROLLERS": [store.endpoint], "TIMEOUT": 120})
    cache.set("k", 1)
    change_settings(TWISTED_KV={"CREDENTIALS": file, "TIMEOUT": 120})
    assert get_clerk() is get_clerk() and get_clerk().get("django/cache/default/:1:k") == "1"


def test_each_event_loop_has_one_clerk_which_ends_with_it(app: str) -> None:
    async def visit():
        assert get_async_clerk() is get_async_clerk()
        await get_async_clerk().increment(f"{app}/visits")
        return weakref.ref(get_async_clerk())

    clerks = [asyncio.run(visit()), async_to_sync(visit)(), asyncio.run(visit())]
    gc.collect()
    assert get_clerk().get(f"{app}/visits") == "3" and [each() for each in clerks[:2]] == [None, None]
    with pytest.raises(RuntimeError, match="use get_clerk"):
        get_async_clerk()


def test_the_async_clerk_follows_the_settings(outside_tests, change_settings, store) -> None:
    async def main() -> None:
        change_settings(TWISTED_KV={"CONTROLLERS": [store.endpoint], "TIMEOUT": 120})
        await get_async_clerk().put("followed", "yes")
        change_settings(TWISTED_KV={"CONTROLLERS": "localhost"})
        with pytest.raises(ImproperlyConfigured):
            get_async_clerk()

    asyncio.run(main())


def test_a_test_store_replaces_the_one_in_the_settings(store, change_settings) -> None:
    change_settings(TWISTED_KV={"CONTROLLERS": "unix:/none", "CREDENTIALS": "/none.toml", "TIMEOUT": 120})
    assert store.endpoint in repr(get_clerk().configuration())


@pytest.mark.slow
def test_the_cache_works_in_both_processes_after_a_fork(app: str) -> None:
    cache.set("n", 1)
    if (child := os.fork()) == 0:
        try:
            cache.incr("n")
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert cache.incr("n") == 3
