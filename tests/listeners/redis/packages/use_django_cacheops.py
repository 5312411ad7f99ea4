import django
from django.conf import settings
from where import URL

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "cacheops"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=URL,
    CACHEOPS={"auth.user": {"ops": "all", "timeout": 900}},
)
django.setup()
from django.contrib.auth.models import User
from django.core.management import call_command

call_command("migrate", verbosity=0)
user = User.objects.create(username="a")
assert User.objects.get(pk=user.pk).username == User.objects.get(pk=user.pk).username == "a"
user.username = "b"
user.save()
assert User.objects.get(pk=user.pk).username == "b"
