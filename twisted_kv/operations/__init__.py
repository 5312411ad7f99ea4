"""Operating a cluster: placing servers on hosts, reporting status, administration, and supervising processes.

Start with ``cluster_status``. ``placement`` is pure logic, which ``hosts`` carries out, and ``admin`` is the library
behind the commands.
"""
