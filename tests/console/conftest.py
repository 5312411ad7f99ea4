from collections.abc import Iterator
from typing import Any

import pytest

from tests.console.browser import missing, opened
from tests.console.served_cluster import ServedCluster


@pytest.fixture(scope="session")
def browser() -> Iterator[Any]:
    reason = missing()
    if reason is not None:
        pytest.skip(reason)
    with opened() as made:
        yield made


@pytest.fixture(scope="session")
def cluster(browser: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedCluster]:
    with ServedCluster(tmp_path_factory.mktemp("cluster")) as made:
        made.begin()
        yield made


@pytest.fixture
def console(browser: Any, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Return a function that opens a page. Errors, log messages and foreign requests of the page fail the test."""
    contexts: list[Any] = []
    problems: list[str] = []

    def open_page(address: str, **options: Any) -> Any:
        context = browser.new_context(viewport=options.pop("viewport", {"width": 1280, "height": 900}), **options)
        contexts.append(context)
        page = context.new_page()
        page.set_default_timeout(40_000)
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on(
            "console", lambda line: problems.append(line.text) if expected not in line.text or not expected else None
        )
        page.on("request", lambda sent: problems.append(sent.url) if not sent.url.startswith(origin(address)) else None)
        page.goto(address)
        return page

    marker = request.node.get_closest_marker("may_log")
    expected = marker.args[0] if marker else ""
    yield open_page
    for context in contexts:
        context.close()
    assert problems == []


def origin(address: str) -> str:
    return "/".join(address.split("/")[:3]) + "/"


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "may_log(text): the browser may log lines with this text")
