"""A checkpoint remembers which of the setup's files the job had removed."""

from keepstep.transparent.sandbox.history import ANY_FILE, History, host_identity


def test_removal_outlasts_a_resume_even_in_a_crowded_directory(tmp_path):
    (kept := tmp_path / "kept").touch()
    created = (str(kept), f"{tmp_path}/removed", f"{tmp_path}/{ANY_FILE}")
    saved = History(0, host=host_identity(), created=created, start_directory="/").without_removed().encode()
    kept.unlink()  # as on an empty disk
    assert History.decode(saved).resumed([]).removed() == {f"{tmp_path}/removed"}
