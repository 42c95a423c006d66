"""Which paths count as caches."""

import pytest

from keepstep.inputs.cache_paths import is_cache


@pytest.mark.parametrize("form", ["{}", "/job/{}", "/job/{}/", "{}/a/b", "/cache/{}/a"])
@pytest.mark.parametrize("name", ["__pycache__", ".cache", ".triton", "torchinductor_ann"])
def test_cache_of_a_tool_includes_the_folder_itself(form, name):
    assert is_cache(form.format(name))
    assert is_cache(form.format(name), of_tool=True)


@pytest.mark.parametrize("path", ["cache", "/job/token_cache/a.bin", "data/cache-1f.arrow"])
def test_name_that_a_user_may_choose_is_no_cache_of_a_tool(path):
    assert is_cache(path)
    assert not is_cache(path, of_tool=True)


@pytest.mark.parametrize("path", ["", "/job/cached/a", "/job/kv_cache.py", "/job/a.cache"])
def test_similar_name_is_no_cache(path):
    assert not is_cache(path)
