"""Constants from the time when the fork server of sweeps had a socket in a folder."""

SOCKET_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")
"""Folders for sockets if the path of the temporary folder is too long."""

LONGEST_FOLDER = 60
"""The longest path of a folder for sockets (bytes). The system allows about 100 bytes for the path of a socket."""
