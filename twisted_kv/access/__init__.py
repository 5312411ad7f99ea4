"""Who may do what at a server: logins, their throttle, and the limit of requests, for all four listeners.

Begin with ``control``. A server has one AccessControl, which its listeners share. ``broker`` and ``roles`` apply it to
Perspective Broker, and need the extra ``tls``. A user's permissions for keys are checked when a command is applied
(state_machine/users).
"""
