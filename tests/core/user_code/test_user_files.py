"""Which files are the user's code, also if fedsim runs from a clone."""

from support import ROOT

from fedsim.core.user_code.introspection import is_user_code


def test_no_file_of_fedsim_is_the_users_but_those_beside_the_package_are():
    assert [path for path in ROOT.glob("fedsim/**/*.py") if is_user_code(str(path))] == []
    assert is_user_code(str(ROOT / "ours.py"))
