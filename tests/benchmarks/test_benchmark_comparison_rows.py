from __future__ import annotations

from benchmarks.comparison_rows import GOALS, Row, rows_of


def test_the_default_rows_have_goals() -> None:
    assert {(row.kind, row.clients, row.connections) for row in rows_of([1, 64, 256])} == set(GOALS)
    assert [row.goal for row in rows_of([256, 1, 64])] == [1.1, 4.0, 3.7, 1.5, 5.5]


def test_one_client_needs_no_second_connection() -> None:
    assert rows_of([1]) == [Row("put", 1), Row("get", 1)]


def test_titles_contain_clients_and_connections() -> None:
    assert Row("put", 64, 64).title == "put, 64 clients, 64 connections"
    assert Row("get", 1).title == "linearizable get, 1 client, one connection"
