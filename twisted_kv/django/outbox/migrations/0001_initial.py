"""Creates the outbox's tables."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first version of the models."""

    initial = True

    operations = (
        migrations.CreateModel(
            name="OutboxTask",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("task_id", models.CharField(max_length=32, unique=True)),
                ("backend", models.CharField(max_length=255)),
                ("queue", models.CharField(max_length=255)),
                ("message", models.TextField()),
            ],
            options={"default_permissions": ()},
        ),
        migrations.CreateModel(
            name="OutboxOwner",
            fields=[
                ("id", models.SmallIntegerField(primary_key=True, serialize=False)),
                ("name", models.CharField(max_length=16)),
            ],
            options={"default_permissions": ()},
        ),
    )
