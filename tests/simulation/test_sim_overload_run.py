"""Many callers send more long work than a group can do."""

import pytest

from twisted_kv.simulation.runner.overload_run import OverloadPlan, run_overload
from twisted_kv.simulation.workloads.overload import HeavyCaller


@pytest.mark.long
@pytest.mark.parametrize(("seed", "kind"), [*enumerate(HeavyCaller.KINDS)])
def test_every_party_advances(seed, kind):
    report = run_overload(seed, OverloadPlan("overload", (kind,), "mixed"))
    assert report.verdict == "ok", str(report)
