"""``twisted-kv topic``: publishes and reads events, and lists and moves consumers."""

from typing import Any

import click
import msgspec

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, pass_clients, run_with_clients
from twisted_kv.cli.command_runner import ExitStatus, write_error
from twisted_kv.cli.commands.coordination import COORDINATION, Duration
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, pass_connection_options, read_value
from twisted_kv.client.coordination.topic_reader import TopicEvent
from twisted_kv.client.coordination.topics import Topic, topic_names
from twisted_kv.errors import CommandRefused


@COORDINATION.group()
def topic() -> None:
    """Publish and read the events of topics.

    \b
    twisted-kv topic list
    twisted-kv topic publish orders "order 17 paid"
    twisted-kv topic read orders --follow
    """


@topic.command("list")
@click.argument("name", required=False)
@pass_clients
async def list_topics(options: ConnectionOptions, clients: CommandClients, name: str | None) -> int:
    """Print the kept events and the consumers of the topic NAME, or of all topics.

    "behind" is the number of events that a consumer has not finished, and "missed" how many of them have expired.

    \b
    twisted-kv topic list orders
    """
    rows = []
    for each in await topic_names(clients.clerk, options.timeout_seconds) if name is None else [name]:
        info = await clients.clerk.topic(each).info(timeout=options.timeout_seconds)
        if options.as_json:
            render.write_json({"name": each, **msgspec.structs.asdict(info)})
        kept = [each, f"{info.first}-{info.last}" if info.first <= info.last else "-", f"{info.keep:.0f} s"]
        consumers = [[who, info.last - at, max(0, info.first - 1 - at)] for who, at in info.consumers.items()]
        rows += [[render.one_line(str(cell)) for cell in (*kept, *row)] for row in consumers or [["-"] * 3]]
    for line in (
        () if options.as_json else render.columns(["topic", "events", "keep", "consumer", "behind", "missed"], rows)
    ):
        render.write_line(line)
    return ExitStatus.DONE


@topic.command()
@click.argument("name")
@click.argument("value")
@click.option("--keep", type=Duration(), metavar="TIME", help="Keep this and later events for this long: 90, 12h, 7d.")
@pass_connection_options
def publish(options: ConnectionOptions, name: str, value: str, keep: float | None) -> int:
    """Add an event to the topic NAME, and print its number.

    Use - as VALUE to read standard input: as text if it is valid UTF-8, otherwise as bytes.

    \b
    twisted-kv topic publish orders "order 17 paid" --keep 30d
    """
    content = read_value(value)

    async def work(clients: CommandClients) -> int:
        number = await clients.clerk.topic(name, keep=keep).publish(content, timeout=options.timeout_seconds)
        render.write_json({"number": number}) if options.as_json else render.write_line(str(number))
        return ExitStatus.DONE

    return run_with_clients(options, work)


@topic.command()
@click.argument("name")
@click.option("--after", metavar="NUMBER", help="Start after this event, instead of at the oldest kept one.")
@click.option("--limit", type=IntegerRange(0), help="Maximum number of events.")
@click.option("--follow", is_flag=True, help="Wait for new events until Ctrl-C.")
@pass_connection_options
def read(options: ConnectionOptions, name: str, after: str | None, limit: int | None, follow: bool) -> int:
    """Print the number and value of each event in the topic NAME.

    \b
    twisted-kv topic read orders --after 100 --follow
    """

    async def work(clients: CommandClients) -> int:
        clients.clerk.timeout = options.timeout_seconds
        found, left = clients.clerk.topic(name), limit
        reader = found.follow(after)
        # This also reports wrong endpoints, for which the reader would wait.
        last = (await found.info()).last
        if not last and not follow:
            write_error(f"the topic {name!r} has no events; twisted-kv topic list shows the others")
        while left != 0 and (event := await reader.next(wait=None if follow else 0)) is not None:
            _write_event(options, event)
            left = 0 if not follow and event.number >= last else left and left - 1
        return ExitStatus.DONE

    return run_with_clients(options, work, endless=follow)


def _write_event(options: ConnectionOptions, event: TopicEvent[Any]) -> None:
    if options.as_json:
        render.write_json({"number": event.number, "position": event.position, **render.json_value(event.value)})
    else:
        render.write_line(f"{event.number}\t{render.one_line(event.value)}")


@topic.command()
@click.argument("name")
@click.argument("consumer")
@click.argument("after", metavar="NUMBER|oldest|newest")
@pass_clients
async def seek(options: ConnectionOptions, clients: CommandClients, name: str, consumer: str, after: str) -> int:
    """Make a CONSUMER of the topic NAME continue after the event NUMBER.

    With "oldest", it gets all kept events, and with "newest" only future ones.

    \b
    twisted-kv topic seek orders mailer 1041
    """
    found, timeout = clients.clerk.topic(name), options.timeout_seconds
    await _check_consumer(found, consumer, timeout)
    position = None if after == "oldest" else await found.position(timeout=timeout) if after == "newest" else after
    await found.consumer(consumer).seek(position, timeout=timeout)
    return ExitStatus.DONE


@topic.command()
@click.argument("name")
@click.option("--consumer", metavar="CONSUMER", help="Delete only the position of this consumer.")
@click.option("--yes", is_flag=True, help="Confirm the deletion of all events.")
@pass_clients
async def delete(
    options: ConnectionOptions, clients: CommandClients, name: str, consumer: str | None, yes: bool
) -> int:
    """Delete the topic NAME with its events and consumers, or one of its consumers.

    \b
    twisted-kv topic delete orders --consumer old-mailer
    """
    found, timeout = clients.clerk.topic(name), options.timeout_seconds
    if consumer is not None:
        await _check_consumer(found, consumer, timeout)
        await found.consumer(consumer).delete(timeout=timeout)
    elif yes:
        await found.delete(timeout=timeout)
    else:
        info = await found.info(timeout=timeout)
        lost = f"{info.last + 1 - info.first:,} events and {len(info.consumers)} consumers"
        raise CommandRefused(f"this would delete {lost}; to do that, add --yes")
    return ExitStatus.DONE


async def _check_consumer(found: Topic[Any, Any], consumer: str, timeout: float) -> None:
    if consumer not in (await found.info(timeout=timeout)).consumers:
        raise CommandRefused(f"the topic {found.name!r} has no consumer {consumer!r}; see twisted-kv topic list")
