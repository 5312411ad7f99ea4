"""A runner for ``manage.py test`` whose parallel tests do not share a store."""

from typing import Any

from django.test.runner import DiscoverRunner, ParallelTestSuite

from twisted_kv.testing.real_store import default_store


def _run_with_own_store(arguments: Any) -> Any:
    with default_store():
        return ParallelTestSuite.run_subsuite(arguments)


class _SuiteWithStores(ParallelTestSuite):
    """Gives each test class its own store, so that parallel tests do not share a cache or queue."""

    run_subsuite = _run_with_own_store


class TestRunner(DiscoverRunner):
    """Django's test runner with a temporary store: ``TEST_RUNNER = "twisted_kv.django.testing.TestRunner"``.

    The store replaces the one in the settings. All tests share it, except with ``--parallel``, where each test class
    has its own.
    """

    __test__ = False  # for pytest
    parallel_test_suite = _SuiteWithStores

    def run_tests(self, *args: Any, **kwargs: Any) -> Any:
        with default_store():
            return super().run_tests(*args, **kwargs)
