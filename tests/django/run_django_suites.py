"""Runs Django's own tests for cache, session and task backends against ours, on a temporary store.

    python -m tests.django.run_django_suites [SOURCE]

SOURCE is the unpacked source archive of the installed Django version. By default, pip downloads it.

Django has no generic task tests, so ours replaces its two built-in backends: directly for the dummy backend, and
followed by a worker for the immediate one. Exactly the tests in EXCEPTIONS must fail.
"""

import subprocess
import sys
import tarfile
import tempfile
import unittest
from importlib import import_module
from pathlib import Path

import django
from django.conf import settings
from django.test import TestCase, override_settings
from django.test.utils import iter_test_cases

from twisted_kv.django import get_clerk
from twisted_kv.django.testing import TestRunner

EXCEPTIONS = {
    "DummyBackendTestCase.test_refresh_result": "it changes a result in the dummy backend's memory",
    "DummyBackendTestCase.test_refresh_result_async": "it changes a result in the dummy backend's memory",
    "ImmediateBackendTestCase.test_cannot_get_result": "our backend supports results",
    "ImmediateBackendTestCase.test_cannot_refresh_result": "our backend supports results",
    "ImmediateBackendTestCase.test_cannot_pass_run_after": "our backend supports run_after",
}
"""Maps each test that does not apply to the reason."""
APPS = ("cache", "sessions_tests", "tasks")


def download(directory: Path) -> Path:
    """Download and unpack the tests of the installed Django version."""
    command = ["download", "-q", "--no-deps", "--no-binary", "django", "-d", directory, f"django=={django.__version__}"]
    subprocess.run([sys.executable, "-m", "pip", *command], check=True)
    [file] = directory.glob("*.tar.gz")
    source = directory / file.name.removesuffix(".tar.gz")
    with tarfile.open(file) as archive:
        folders = tuple(f"{source.name}/tests/{name}/" for name in APPS)
        archive.extractall(directory, [each for each in archive if each.name.startswith(folders)], filter="data")
    return source


def cache_and_session_tests() -> list[type]:
    from twisted_kv.django.sessions import SessionStore

    cache, sessions = import_module("cache.tests"), import_module("sessions_tests.tests")
    caches = cache.caches_setting_for_tests(BACKEND="twisted_kv.django.Cache", exclude={"cull", "zero_cull"})

    @override_settings(CACHES=caches)
    class CacheTests(cache.BaseCacheTests, TestCase):
        def tearDown(self) -> None:
            get_clerk().delete_prefix("django/cache/")  # Django's version expects clear() to ignore KEY_PREFIX

    class SessionTests(sessions.SessionTestsMixin, TestCase):
        backend = SessionStore

    return [CacheTests, SessionTests]


def task_tests() -> list[type]:
    from django.tasks.backends import dummy, immediate

    from twisted_kv.django import TaskBackend
    from twisted_kv.django.worker import TaskWorker

    class Queued(TaskBackend):
        """Adds the dummy backend's helpers."""

        @property
        def results(self) -> list:
            return [self.get_result(key.rpartition("/")[2]) for key in get_clerk().keys("django/task/")]

        def clear(self) -> None:
            get_clerk().delete_prefix("", everything=True)

    class RunImmediately(Queued):
        def enqueue(self, task, args, kwargs):
            self.clear()
            result = super().enqueue(task, args, kwargs)
            TaskWorker(self, [task.queue_name]).run_waiting()
            result.refresh()
            return result

    dummy.DummyBackend, immediate.ImmediateBackend = Queued, RunImmediately
    modules = [import_module(f"tasks.test_{name}") for name in ("tasks", "dummy_backend", "immediate_backend")]
    return [each for module in modules for each in vars(module).values() if is_test_class(each, module)]


def is_test_class(value: object, module: object) -> bool:
    return isinstance(value, type) and issubclass(value, unittest.TestCase) and value.__module__ == module.__name__


def name_of(test: unittest.TestCase) -> str:
    return ".".join(getattr(test, "test_case", test).id().split(".")[-2:])


class Runner(TestRunner):
    def build_suite(self, *_, **__) -> unittest.TestSuite:
        classes = cache_and_session_tests() + (task_tests() if django.VERSION >= (6, 0) else [])
        suite = unittest.TestSuite(iter_test_cases(map(unittest.defaultTestLoader.loadTestsFromTestCase, classes)))
        self.names = {*map(name_of, suite)}
        return suite

    def suite_result(self, suite, result, **_) -> int:
        failed = {name_of(test) for test, _ in result.failures + result.errors}
        expected = self.names & EXCEPTIONS.keys()
        lines = [f"skipped by Django: {name_of(test)}: {reason}" for test, reason in result.skipped]
        lines += [f"does not apply: {name}: {EXCEPTIONS[name]}" for name in sorted(failed & expected)]
        lines += [f"FAILED: {name}" for name in sorted(failed - expected)]
        lines += [f"PASSED, but listed as an exception: {name}" for name in sorted(expected - failed)]
        lines.append(f"Django {django.__version__}: {result.testsRun - len(failed) - len(result.skipped)} passed")
        sys.stdout.write("\n".join([*lines, ""]))
        return int(failed != expected)


def main(source: str = "") -> int:
    with tempfile.TemporaryDirectory(prefix="twisted-kv-django-") as directory:
        sys.path.append(str(Path(source or download(Path(directory)), "tests")))
        settings.configure(
            SECRET_KEY="for tests only",
            INSTALLED_APPS=["django.contrib.sessions", "twisted_kv.django", "cache", "sessions_tests"],
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
            DEFAULT_AUTO_FIELD="django.db.models.AutoField",
            USE_TZ=False,
        )
        django.setup()
        return Runner(verbosity=0, interactive=False).run_tests([])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
