"""The implementation of `rewind bench`. A run needs the extra `bench`. Nothing else in the client imports this package.

    plan                                  the options of each workload
    commands                              the subcommands, from options to output
    workloads, failover                   the workloads, run by run
    trickle                               the light load during failovers
    fleet, tasks, worker_channel, worker  client processes, their tasks and results
    driver                                how a client process starts operations and times them
    latencies, position_times, timeline   the recorded times
    appending, reading, subscribing       the loads of a client process
    command_workload                      the load of the workload `command`
    machine, nodes                        resource usage, and other load on the machine
    figures, steps, report, chart         statistics and output

Only acknowledged operations are counted, and every count is kept by run and by process.
"""
