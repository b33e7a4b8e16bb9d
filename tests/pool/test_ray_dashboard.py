"""The Ray that a pool starts has no dashboard process, which would send requests to other hosts."""

import psutil


def test_a_private_ray_has_no_dashboard(opened):
    opened(workers=1)
    commands = [" ".join(each.cmdline()) for each in psutil.Process().children() if each.status() != "zombie"]
    assert any("raylet" in each for each in commands)
    assert not [each for each in commands if "dashboard/dashboard.py" in each]
