"""A site with Django's admin, for tests with the test client and with a browser. This module is also its URLconf."""

import pytest

from tests.django.conftest import SETTINGS

CONTRIB = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "staticfiles")]
PROCESSORS = ["template.context_processors.request", "contrib.auth.context_processors.auth"]
PROCESSORS += ["contrib.messages.context_processors.messages"]
SCHEDULES = {"nightly": {"TASK": "tests.django.shop.tasks.echo", "CRON": "0 3 * * *"}}
BACKEND = {"BACKEND": "twisted_kv.django.TaskBackend", "QUEUES": ["default", "mail"]}
ADMIN_SETTINGS = {
    "INSTALLED_APPS": [*CONTRIB, *SETTINGS["INSTALLED_APPS"]],
    "TASKS": {"default": {**BACKEND, "OPTIONS": {"SCHEDULES": SCHEDULES}}},
    "ROOT_URLCONF": __name__,
    "ALLOWED_HOSTS": ["testserver", "127.0.0.1"],
    "STATIC_URL": "/static/",
    "TIME_ZONE": "UTC",
    "PASSWORD_HASHERS": ["django.contrib.auth.hashers.MD5PasswordHasher"],
    "MIDDLEWARE": [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    "TEMPLATES": [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": [f"django.{name}" for name in PROCESSORS]},
        }
    ],
}
PASSWORD = "for tests only"


def __getattr__(name: str):
    if name != "urlpatterns":
        raise AttributeError(name)
    from django.contrib import admin
    from django.urls import path

    return [path("admin/", admin.site.urls)]


@pytest.fixture
def add_user(app: str, change_settings, monkeypatch, tmp_path):
    """Set up the site. Return a function that adds a staff member with some of our permissions."""
    from django.core.checks.registry import registry
    from django.core.management import call_command
    from django.db import connections

    monkeypatch.setattr(registry, "registered_checks", {*registry.registered_checks})  # the apps add their own
    monkeypatch.setitem(connections.settings["default"], "NAME", str(tmp_path / "db"))
    monkeypatch.setitem(connections.settings["default"], "OPTIONS", {"init_command": "PRAGMA synchronous=OFF"})
    before, connections["default"] = connections["default"], connections.create_connection("default")
    change_settings(TASKS=ADMIN_SETTINGS["TASKS"])
    change_settings(**ADMIN_SETTINGS)
    call_command("migrate", verbosity=0)

    def add_user(*permissions: str):
        from django.contrib.auth.models import Permission, User

        user = User.objects.create_user(f"user{User.objects.count()}", password=PASSWORD, is_staff=True)
        ours = Permission.objects.filter(content_type__app_label="twisted_kv")
        user.user_permissions.set([ours.get(codename=name) for name in permissions])
        return user

    yield add_user
    connections["default"].close()
    connections["default"] = before
