"""Bytes on their way: the link of the server, the links of peers, and the messages that they carry."""
