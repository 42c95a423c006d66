"""Removing patches leaves those of other code in place."""

from keepstep.patching.patches import Patches


def test_method_that_the_script_has_wrapped_stays_wrapped():
    class Reader:
        def read(self):
            return ["library"]

    patches = Patches()
    patches.method(Reader, "read", lambda original, reader: ["sandbox", *original(reader)])
    inner = Reader.read
    Reader.read = lambda reader: ["script", *inner(reader)]
    patches.remove()
    assert Reader().read() == ["script", "library"]
