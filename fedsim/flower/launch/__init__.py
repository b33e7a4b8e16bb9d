"""The code of ``fedsim deploy``.

- ``commands`` writes the files of a deployment, with ``certificates``, and returns the commands that start it;
- ``local`` runs these commands on this machine, and ``cleanup`` stops them;
- ``app_files`` chooses what travels to the nodes, with ``ignored_files``; ``federation_folder`` adds further runs.
"""
