"""Who wrote a source file."""

import json

import pytest

import keepstep
from keepstep.system.code_origin import CodeOrigin, origin_of


@pytest.mark.parametrize(
    ("path", "origin"),
    [
        (keepstep.__file__, CodeOrigin.KEEPSTEP),
        (json.__file__, CodeOrigin.STANDARD_LIBRARY),
        ("<frozen runpy>", CodeOrigin.STANDARD_LIBRARY),
        ("/opt/other/lib/python3.13/threading.py", CodeOrigin.STANDARD_LIBRARY),
        (pytest.__file__, CodeOrigin.INSTALLED),
        ("/usr/lib/python3/dist-packages/yaml/loader.py", CodeOrigin.INSTALLED),
        ("/srv/my-packages/train.py", CodeOrigin.SCRIPT),
        ("<string>", CodeOrigin.SCRIPT),
    ],
    ids=range(8),
)
def test_file_is_classified_by_its_location(path, origin):
    assert origin_of(path) is origin


def test_link_into_or_out_of_site_packages_is_installed(tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "linked.py").symlink_to(tmp_path / "cached.py")
    (tmp_path / "alias.py").symlink_to(pytest.__file__)
    assert origin_of(str(tmp_path / "site-packages" / "linked.py")) is CodeOrigin.INSTALLED
    assert origin_of(str(tmp_path / "alias.py")) is CodeOrigin.INSTALLED
