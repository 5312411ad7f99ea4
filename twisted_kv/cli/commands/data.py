"""Help section "Data": commands that read and write keys."""

from collections.abc import Callable
from typing import Any, BinaryIO

import click

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, pass_clients, run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus, error_line, interruptible_file, write_error
from twisted_kv.cli.options import ConnectionOptions, FileParameter, IntegerRange, pass_connection_options, read_value
from twisted_kv.client.calls.plain_transactions import parse_transaction
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest, CommandRefused
from twisted_kv.operations.admin import import_export
from twisted_kv.operations.admin.import_formats import read_json

DATA = cli.add_section("Data")


def check_key(context: click.Context, parameter: click.Parameter, key: str) -> str:
    """Refuse an empty key before a request is sent."""
    if not key:
        raise CommandRefused(import_export.EMPTY_KEY)
    return key


@DATA.command()
@click.argument("key", callback=check_key)
@click.option("--exists", is_flag=True, help="Exit with 1 if the key does not exist.")
@click.option("--revision", is_flag=True, help="Print the revision instead (0 for a missing key).")
@pass_connection_options
def get(options: ConnectionOptions, key: str, exists: bool, revision: bool) -> int:
    """Print the value of KEY.

    The value is written byte for byte; on a terminal, a newline follows text. A missing key prints an empty line.

    \b
    twisted-kv get greeting
    twisted-kv get picture > picture.png
    twisted-kv put greeting hi --if-revision "$(twisted-kv get --revision greeting)"
    """

    async def print_revision(clerk: Any) -> int:
        entry = await clerk.entry(key, timeout=options.timeout_seconds)
        if options.as_json:
            render.write_json({"key": key, "exists": entry is not None, **render.json_entry(entry)})
        else:
            render.write_line("0" if entry is None else str(entry.revision))
        return ExitStatus.NO if exists and entry is None else ExitStatus.DONE

    async def work(clients: CommandClients) -> int:
        if revision:
            return await print_revision(clients.clerk)
        value = await clients.clerk.get(key, None, timeout=options.timeout_seconds)
        if options.as_json:
            render.write_json({"key": key, "exists": value is not None, **render.json_value(value)})
        elif value is not None:
            render.write_value(value)
        elif not exists:
            render.write_line("")
        return ExitStatus.NO if exists and value is None else ExitStatus.DONE

    return run_with_clients(options, work)


def add_write_command(name: str, method: str, help_text: str, option: Callable[[Any], Any] = lambda f: f) -> None:
    """Add a command with the arguments KEY and VALUE that calls a method of the Clerk.

    ``option`` adds the command's options. Each one that is given becomes a keyword argument.
    """

    @DATA.command(name, help=help_text)
    @click.argument("key", callback=check_key)
    @click.argument("value")
    @option
    @pass_connection_options
    def write(options: ConnectionOptions, key: str, value: str, **given: Any) -> int:
        # Read before the reactor runs, so that Ctrl-C interrupts it.
        content = read_value(value)

        async def work(clients: CommandClients) -> int:
            named = {name: setting for name, setting in given.items() if setting is not None}
            answer = await getattr(clients.clerk, method)(key, content, timeout=options.timeout_seconds, **named)
            if options.as_json:
                render.write_json({"key": key, **({} if answer is None else render.json_value(answer))})
            elif answer is not None:
                render.write_value(answer)
            return ExitStatus.DONE

        return run_with_clients(options, work)


_FROM_STDIN = "Use - as VALUE to read standard input: as text if it is valid UTF-8, otherwise as bytes."
_EXAMPLE = "\b\ntwisted-kv"


def _put_options(command: Any) -> Any:
    condition = "Write only if the key has this revision; 0 means it must not exist."
    command = click.option("--if-revision", type=IntegerRange(0), help=condition)(command)
    return click.option("--ttl", type=float, metavar="SECONDS", help="Delete the key after this time.")(command)


add_write_command(
    "put",
    "put",
    f"Store VALUE under KEY.\n\n{_FROM_STDIN}\n\n{_EXAMPLE} put picture - < picture.png",
    _put_options,
)
add_write_command(
    "append", "append", f"Append VALUE to the value of KEY.\n\n{_FROM_STDIN}\n\n{_EXAMPLE} append log more"
)
add_write_command(
    "puthash",
    "put_hash",
    "Hash the old value together with VALUE, and store the result. Prints the old value.\n\n"
    f"{_FROM_STDIN}\n\n{_EXAMPLE} puthash chain next",
)


@DATA.command()
@click.argument("key")
@click.option("--if-revision", type=IntegerRange(0), help="Delete only if the key has this revision.")
@click.option("--prefix", is_flag=True, help="Delete all keys that start with KEY, and print the count.")
@click.option("--everything", is_flag=True, help="Allow an empty prefix, which deletes every key.")
@pass_connection_options
def delete(options: ConnectionOptions, key: str, if_revision: int | None, prefix: bool, everything: bool) -> int:
    """Delete KEY; exit with 1 if it does not exist.

    With --prefix, deletion is atomic within each shard, and the exit status is 0 even if no keys match. After an error,
    keys may remain in some shards.

    \b
    twisted-kv delete greeting
    twisted-kv delete --prefix cache/
    """

    async def delete_prefix(clients: CommandClients) -> int:
        count = await clients.clerk.delete_prefix(key, everything=everything, timeout=options.timeout_seconds)
        if options.as_json:
            render.write_json({"prefix": key, "count": count})
        else:
            render.write_line(str(count))
        return ExitStatus.DONE

    async def work(clients: CommandClients) -> int:
        named = {} if if_revision is None else {"if_revision": if_revision}
        deleted = await clients.clerk.delete(key, timeout=options.timeout_seconds, **named)
        if options.as_json:
            render.write_json({"key": key, "deleted": deleted})
        elif not deleted:
            write_error(f"there is no key {key!r}")
        return ExitStatus.DONE if deleted else ExitStatus.NO

    if prefix and if_revision is not None:
        raise click.UsageError("--prefix and --if-revision exclude each other")
    if not key and not (prefix and everything):
        all_keys = "the empty prefix would delete all keys: add --everything if you want that"
        raise CommandRefused(all_keys if prefix else import_export.EMPTY_KEY)
    return run_with_clients(options, delete_prefix if prefix else work)


@DATA.command("incr")
@click.argument("key", callback=check_key)
@click.argument("by", type=int, default=1)
@click.option("--ttl", type=float, metavar="SECONDS", help="Time to live, set only if this creates the key.")
@pass_clients
async def increment(options: ConnectionOptions, clients: CommandClients, key: str, by: int, ttl: float | None) -> int:
    """Add BY (default 1) to the integer at KEY, and print the result.

    A missing key counts as 0.

    \b
    twisted-kv incr visits
    twisted-kv incr stock -- -5
    """
    named = {} if ttl is None else {"ttl": ttl}
    total = await clients.clerk.increment(key, by, timeout=options.timeout_seconds, **named)
    if options.as_json:
        render.write_json({"key": key, "value": total})
    else:
        render.write_line(str(total))
    return ExitStatus.DONE


@DATA.command()
@click.argument("prefix", default="")
@click.option("--start", metavar="KEY", help="Start at this key.")
@click.option("--end", metavar="KEY", help="Stop before this key.")
@click.option("--after", metavar="KEY", help="Continue after this key, which ended the previous page.")
@click.option("--keys", is_flag=True, help="Print only the keys.")
@click.option("--count", is_flag=True, help="Print only the number of keys.")
@click.option("--limit", type=IntegerRange(0), help="Maximum number of keys.")
@click.option("--reverse", is_flag=True, help="Print in reverse order.")
@pass_connection_options
def scan(
    options: ConnectionOptions,
    prefix: str,
    start: str | None,
    end: str | None,
    after: str | None,
    keys: bool,
    count: bool,
    limit: int | None,
    reverse: bool,
) -> int:
    """Print the keys that start with PREFIX, with their values.

    Keys are sorted. Control characters are escaped, and bytes appear as Python literals; use --json for exact output.

    \b
    twisted-kv scan user/
    twisted-kv scan --keys --reverse --limit 10
    """

    bounds: dict[str, Any] = {"start": start, "end": end, "timeout": options.timeout_seconds}

    async def print_count(clients: CommandClients) -> int:
        found = await clients.clerk.count(prefix, **bounds)
        if options.as_json:
            render.write_json({"count": found})
        else:
            render.write_line(str(found))
        return ExitStatus.DONE

    async def work(clients: CommandClients) -> int:
        scanned: Any = clients.clerk.keys if keys else clients.clerk.items
        async for found in scanned(prefix, after=after, reverse=reverse, limit=limit, **bounds):
            key, *value = [found] if keys else found
            if options.as_json:
                render.write_json({"key": key} | (render.json_value(*value) if value else {}))
            else:
                render.write_line("\t".join(map(render.one_line, [key, *value])))
        return ExitStatus.DONE

    if not count:
        return run_with_clients(options, work)
    if keys or reverse or limit is not None or after is not None:
        raise click.UsageError("--count cannot be used with --after, --keys, --limit or --reverse")
    return run_with_clients(options, print_count)


@DATA.command("txn")
@click.argument("file", type=FileParameter("rb"))
@pass_connection_options
def transact(options: ConnectionOptions, file: BinaryIO) -> int:
    """Run a transaction from a JSON file.

    Prints the results as JSON. Exits with 1 if the conditions are not met, or 2 if the transaction is invalid.

    The steps are put, append, delete, increment, get, publish and enqueue (which also takes delay, id and priority).
    The conditions are revision, created, version, value and exists. Use - as FILE for standard input.

    \b
    {"when": [{"key": "cart/42", "exists": false}],
     "then": [{"put": "cart/42", "value": "1 lamp"},
              {"increment": "stock/lamp", "by": -1}],
     "otherwise": [{"get": "cart/42"}]}

    \b
    twisted-kv txn order.json
    """
    try:
        when, then, otherwise = parse_transaction(read_json(interruptible_file(file)))
    except (BadRequest, CommandRefused) as error:
        raise click.UsageError(error_line(error)) from None

    async def work(clients: CommandClients) -> int:
        try:
            done = await clients.clerk.transact(when, then, otherwise, timeout=options.timeout_seconds)
        except BadRequest as error:
            write_error(error_line(error))
            return ExitStatus.UNPARSED
        results = [render.json_entry(result) if isinstance(result, Entry) else result for result in done.results]
        render.write_json({"succeeded": done.succeeded, "results": results, "revision": done.revision})
        return ExitStatus.DONE if done.succeeded else ExitStatus.NO

    return run_with_clients(options, work)
