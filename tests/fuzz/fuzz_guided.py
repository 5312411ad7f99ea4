"""Coverage-guided fuzzing of the decoders with atheris, if it is installed (extra ``fuzz``).

libFuzzer mutates the inputs; the checks are those of the targets "banana" and "codec". It never returns, so it runs in
a separate process. After a finding, that process ends with an error status, and libFuzzer saves the input.
"""

import importlib.util
import multiprocessing
import os
import sys
from pathlib import Path
from random import Random

from tests.fuzz.fuzz_targets import Target

SEEDS = 200
LENGTH_MAX = 4096


def is_installed() -> bool:
    return importlib.util.find_spec("atheris") is not None


def guided(kind: type[Target], count: int, seed: int, directory: Path) -> int:
    """Feed mutated inputs to a target that takes bytes.

    Args:
        count: number of inputs.
        directory: for the corpus and failing inputs; created if necessary.

    Returns:
        the exit status of the process; 0 if nothing was found.
    """
    corpus = directory / f"{kind.name}-corpus"
    corpus.mkdir(parents=True, exist_ok=True)
    process = multiprocessing.get_context("fork").Process(target=_fuzz, args=(kind, count, seed, directory, corpus))
    process.start()
    process.join()
    return process.exitcode or 0


def _fuzz(kind: type[Target], count: int, seed: int, directory: Path, corpus: Path) -> None:
    import atheris

    target = kind(seed)
    random = Random(seed)
    names = sorted(target.codecs) if hasattr(target, "codecs") else []
    for number in range(SEEDS):
        given = target.draw(random)
        data = bytes([names.index(given[0])]) + given[1] if names else given[0]
        (corpus / f"drawn-{number}").write_bytes(data[:LENGTH_MAX])

    def feed_bytes(data: bytes) -> None:
        if names:
            if data:
                target.feed([names[data[0] % len(names)], data[1:], False])
        else:
            target.feed([data, 2, 1 + len(data) // 3])

    atheris.instrument_func(type(target).feed)
    if not names:
        from twisted_kv.transport.banana import Decoder

        for name in ("feed", "_decode", "_on_list", "_on_item"):
            setattr(Decoder, name, atheris.instrument_func(getattr(Decoder, name)))
    else:
        from twisted_kv.common.codec import Codec

        Codec.decode = atheris.instrument_func(Codec.decode)  # type: ignore[method-assign]
    os.chdir(directory)
    options = [f"-runs={count}", f"-seed={seed & 0xFFFFFFFF or 1}", f"-max_len={LENGTH_MAX}", "-rss_limit_mb=2048"]
    atheris.Setup(
        [sys.argv[0], *options, "-timeout=5", "-print_final_stats=1", "-verbosity=0", str(corpus)], feed_bytes
    )
    atheris.Fuzz()
