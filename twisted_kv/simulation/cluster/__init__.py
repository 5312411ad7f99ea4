"""A simulated cluster: the production members and clients in the simulated environment.

Start with ``cluster``. ``member_factory`` creates each member, with the checkers that observe it.
"""
