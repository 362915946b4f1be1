"""What a result depends on outside the program: files, the environment and URLs.

watching      what Python is seen to read during a run
patches       the audit hook and the wrappers that report to `watching`
value_strings    the strings in its arguments and variables
named_files   the files that its strings name, which native code may read unseen
folders       the files below a named folder
file_rules    the four rules that say which of those files count
private_names which names of missing files may be stored
environment   which environment variables matter
doubles       the mocks and patches that tests have put in place
outputs       the written files that a pickled result names
recording     all those as inputs, with their states
traces        the inputs as they are stored with the result, and checked at a hit
files         the state of a path, by way of `file_hashes` and `hashing_process`
depends_on    the option of that name
"""
