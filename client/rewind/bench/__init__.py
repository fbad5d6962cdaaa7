"""The implementation of `rewind bench`. It needs the extra `bench`; nothing else in the client imports it.

    plan.py                       the options of each workload
    commands.py                   the subcommands, from options to output
    workloads.py  failover.py     the workloads, run by run; trickle.py is the load during failovers
    fleet.py  tasks.py  worker_channel.py  worker.py    client processes, their tasks and results
    driver.py                     how a client process starts operations and times them; latencies.py
    appending.py  reading.py  subscribing.py                the loads of a client process; position_times.py
    command_workload.py           the load of the workload `command`
    machine.py  nodes.py          resource usage, and other load on the machine
    figures.py  report.py  chart.py                        statistics and output

Only acknowledged operations are counted, and every count is kept by run and by process.
"""
