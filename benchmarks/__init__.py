"""The benchmarks whose figures the documentation publishes. `./dev bench` lists them.

Each is a module with two functions:

    measure(run)    returns the measurements, in a form that JSON can hold
    show(results)   returns the tables and pictures, by name (see `harness.publishing`)
"""
