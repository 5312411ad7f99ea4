"""The web server of ``--web``: metrics and health checks for monitoring, and a console of the whole cluster.

Begin with ``server``, which routes the requests. The pages of the console are in the folder ``console``.
"""
