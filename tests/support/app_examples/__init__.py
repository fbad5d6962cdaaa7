"""Small applications for the tests of `rewind.app`."""
