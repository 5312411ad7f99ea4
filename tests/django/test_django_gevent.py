"""A site under ``gunicorn -k gevent`` uses both the store and its database."""

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

import pytest

SITE = """
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path

from twisted_kv.django import get_clerk


def visit(request):
    cache.set("key", "value")
    with get_clerk().lock("visits"), connection.cursor() as cursor:
        cursor.execute("SELECT %s + 1", [int(get_clerk().get("visits", 0))])
        get_clerk().put("visits", str(visits := cursor.fetchone()[0]))
    return HttpResponse(f"{cache.get('key')} {visits}")


urlpatterns = [path("", visit)]
settings.configure(
    SECRET_KEY="for tests only",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    TWISTED_KV={"TIMEOUT": 120},
    CACHES={"default": {"BACKEND": "twisted_kv.django.Cache"}},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
application = get_wsgi_application()
"""


@pytest.mark.process
@pytest.mark.usefixtures("kv_store")
def test_requests_use_the_store_and_the_database(tmp_path):
    (tmp_path / "shop.py").write_text(SITE)
    with socket.create_server(("127.0.0.1", 0)) as port:
        options = ["-k", "gevent", "--bind", f"fd://{port.fileno()}", "--no-control-socket", "--timeout", "120"]
        command = [sys.executable, "-m", "gunicorn", *options, "shop"]

        def visit(_):
            with urlopen(f"http://127.0.0.1:{port.getsockname()[1]}/", timeout=120) as response:
                return response.read().decode()

        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[port.fileno()]) as server, ThreadPoolExecutor(4) as pool:
            try:
                assert {*pool.map(visit, range(8))} == {f"value {number + 1}" for number in range(8)}
            finally:
                server.terminate()
