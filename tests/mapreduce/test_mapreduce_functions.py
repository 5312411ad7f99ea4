"""Map and reduce without Dask's scheduler: the order of values, the forms of results, and the texts of errors."""

import json
import sys
import threading
from collections import defaultdict
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.mapreduce import JobFailed
from twisted_kv.mapreduce.functions import Functions, decode_results


def results_of(map, reduce, *tasks):
    """Run a job whose map tasks get these lists of items."""
    functions = Functions(map, reduce, "out/", value_bytes_max=1000)
    buckets = defaultdict(list)
    for items in tasks or [[("text/a", "x")]]:
        for bucket in functions.map(items, 2):
            buckets[bucket[0]].append(bucket)
    results = [*decode_results(functions.reduce(buckets.items()))]
    assert len(results) == len(dict(results))
    return dict(results)


def error_of(map, reduce=None):
    with pytest.raises(JobFailed) as caught:
        results_of(map, reduce)
    return caught.value.text


def place(function, lines_down):
    return f"{__file__}, line {function.__code__.co_firstlineno + lines_down}: "


def identity(key, value):
    yield key, value


@pytest.mark.slow
@given(st.dictionaries(st.text("abc", min_size=1), st.text("xyz", max_size=5), max_size=8), st.randoms())
def test_values_are_in_the_order_of_a_sequential_run(texts, random):
    def letters(key, text):
        return [(letter, f"{key}{-index}") for index, letter in enumerate(text)]

    expected = defaultdict(str)
    for key in sorted(texts):
        for letter, value in letters(key, texts[key]):
            expected[f"out/{letter}"] += value
    items = random.sample([*texts.items()], len(texts))
    assert results_of(letters, lambda _, values: "".join(values), items[::2], items[1::2]) == expected


@pytest.mark.parametrize(
    ("result", "stored"),
    [("ä", "ä"), ("", ""), (b"\xff", b"\xff"), (0, "0"), (0.5, "0.5"), ({"ä": (True, None)}, '{"ä": [true, null]}')],
)
def test_results_are_text_bytes_or_json(result, stored):
    assert results_of(identity, lambda *_: result) == {"out/text/a": stored}


def test_none_is_not_stored():
    assert results_of(identity, lambda *_: None) == {}


def test_an_error_names_the_key_and_the_last_line_in_the_file_of_the_function():
    def parse(text):
        return json.loads(text)

    def map(key, text):
        yield key, parse(text)

    cause = "JSONDecodeError: Expecting value: line 1 column 1 (char 0)"
    assert error_of(map) == error_of(partial(map)) == f"{place(parse, 1)}map failed for the key 'text/a': {cause}"


def test_errors_of_reduce():
    def reduce(key, values):
        sys.exit(3)

    assert error_of(identity, reduce) == f"{place(reduce, 1)}reduce failed for the key 'text/a': SystemExit: 3"
    assert error_of(identity, len).startswith("reduce failed for the key 'text/a': TypeError: len() takes exactly one")


@pytest.mark.parametrize(
    ("pair", "cause"),
    [
        ("ab", "it yielded 'ab', which is not a pair"),
        (("a", 1, 2), "it yielded ('a', 1, 2), which is not a pair"),
        ((7, 1), "it yielded the key 7: a key is text"),
        ((b"a", 1), "it yielded the key b'a': a key is text"),
        ((["a"], 1), "it yielded the key ['a']: a key is text"),
        (("\ud800", 1), "lone surrogate"),
        (("a" * 4093, 1), "the key has 4097 bytes"),
    ],
)
def test_an_invalid_pair_is_named_with_its_line(pair, cause):
    def map(key, value):
        yield "valid", 1
        yield pair

    text = error_of(map)
    assert text.startswith(f"{place(map, 2)}map failed for the key 'text/a': ") and cause in text


def test_a_map_without_a_result():
    def map(key, value):
        pass

    assert error_of(map).startswith(f"{place(map, 0)}map failed for the key 'text/a': it returned None")


@pytest.mark.parametrize(
    ("result", "cause"),
    [
        ({1}, "it returned {1}, which is not text, bytes or JSON"),
        ("x" * 1001, "1001 bytes"),
        ("\ud800", "surrogate"),
        ({"mean": float("nan")}, "not text, bytes or JSON"),
    ],
    ids=["set", "long", "surrogate", "nan"],
)
def test_a_result_that_cannot_be_stored(result, cause):
    assert cause in error_of(identity, lambda *_: result)


def test_what_cannot_be_sent_to_a_worker():
    lock = threading.Lock()
    cause = "cannot be sent to a worker: TypeError: cannot pickle '_thread.lock' object"
    assert error_of(lambda *_: lock) == f"the map function {cause}"
    assert error_of(lambda key, _: [(key, threading.Lock())]) == f"a value of the map function {cause}"


def test_a_module_that_the_worker_lacks(monkeypatch):
    functions = Functions(identity, identity, "out/", 1000)
    monkeypatch.setitem(sys.modules, __name__, None)
    with pytest.raises(JobFailed, match="a worker cannot load the map function: ModuleNotFoundError"):
        functions.map([], 1)
