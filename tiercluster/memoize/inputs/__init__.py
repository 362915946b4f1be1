"""What a result depends on outside the program: files, the environment and URLs.

watching      what Python is seen to read during a run
patches       the audit hook and the wrappers that report to `watching`
named_files   the files that its strings name, which native code may read unseen
environment   which environment variables matter
doubles       the mocks and patches that tests have put in place
outputs       the written files that its result names
recording     which of all those are inputs
traces        the inputs as they are stored with the result, and checked at a hit
files         the state of a path, by way of `file_hashes` and `hashing_process`
depends_on    the option of that name
"""
