"""A cleanup of the temporary directory removes a sandbox's scratch space."""

import pytest

CLEANER = """
        folder = os.environ["KEEPSTEP_SANDBOX_DIR"] = f"{BASE}/cleaned"
        def cleaner(selection=""):
            return subprocess.Popen(f"read line; find {folder} {selection} -delete", shell=True, stdin=subprocess.PIPE)
"""


@pytest.mark.slow
@pytest.mark.parametrize("selection", ["", "-type f", "-type d -empty"])
def test_damage_is_noticed(site, selection):
    site.run(f"""{CLEANER}
        cleanup = cleaner({selection!r})
        sandbox.enter()
        Path("written").touch()
        assert not sandbox.is_damaged()
        cleanup.communicate(b"\\n")
        assert sandbox.is_damaged()
        sandbox.leave()
        Path("real").touch()
    """)
    assert sorted(site.files()) == ["real"]


@pytest.mark.slow
def test_children_of_the_warm_up_keep_their_files(site):
    site.run(f"""{CLEANER}
        cleanup = cleaner()
        sandbox.enter()
        program = subprocess.Popen(["sh", "-c", "read line; touch $BASE/cwd/program"], stdin=subprocess.PIPE)
        sandbox.leave()
        cleanup.communicate(b"\\n")
        program.communicate(b"\\n")
        assert program.returncode == 0
    """)
    assert sorted(site.files()) == ["program"]
