// A small service on Rewind's HTTP gateway, with commands, a read model and a worker. See ../README.md.
using System.Runtime.InteropServices;
using System.Text;
using System.Text.Json;
using Rewind;

/// <summary>An event, with the account's balance after it.</summary>
record Deposited(long Cents, long Balance);

record ReadModel(Cursor Cursor, Dictionary<string, long> Balances);

/// <summary>The answer to a command that the bank's rules forbid.</summary>
class RejectedException(string reason) : Exception(reason);

static class Bank
{
    const string Prefix = "account-";

    /// <summary>Returns the cents that an event adds. Skipping an unknown type would give a wrong balance.</summary>
    static long Change(Event stored) => stored.Type switch
    {
        "Deposited" => stored.DataAs<Deposited>().Cents,
        _ => throw new InvalidDataException($"event {stored.Version} of {stored.Stream}: unknown type {stored.Type}"),
    };

    /// <summary>Returns the events of a command.</summary>
    static NewEvent[] Decide(string command, long cents, long balance) => command switch
    {
        "deposit" when cents <= 0 || balance > long.MaxValue - cents =>
            throw new RejectedException("the amount is out of range"),
        "deposit" => [new("Deposited", new Deposited(cents, balance + cents))],
        _ => throw new RejectedException($"unknown command {command}"),
    };

    /// <summary>Runs one line of the input, as a handler of your service would run a request.</summary>
    static async Task<string> ExecuteAsync(Gateway gateway, string line, CancellationToken deadline)
    {
        if (line.Split([' ', '\t'], StringSplitOptions.RemoveEmptyEntries) is not [var id, var command, var account, var amount])
            throw new FormatException($"\"{line}\" is not ID COMMAND ACCOUNT CENTS");
        var (cents, balance) = (long.Parse(amount), 0L);
        try
        {
            await gateway.ExecuteAsync(
                Prefix + account, id, each => balance += Change(each), () => Decide(command, cents, balance), deadline);
            return $"{id} ok";
        }
        catch (RejectedException rejection)
        {
            return $"{id} rejected: {rejection.Message}";
        }
        catch (OperationCanceledException error)
        {
            throw new TimeoutException("the deadline has passed, and the outcome is unknown", error);
        }
    }

    static async Task ExecuteInputAsync(Gateway gateway)
    {
        var timeout = TimeSpan.FromSeconds(int.Parse(Setting("COMMAND_TIMEOUT", "60")));
        Console.InputEncoding = Console.OutputEncoding = new UTF8Encoding();
        while (Console.ReadLine() is { } line)
        {
            using var deadline = new CancellationTokenSource(timeout);
            Console.WriteLine(await ExecuteAsync(gateway, line, deadline.Token));
        }
    }

    /// <summary>Keeps all balances in a file. Replacing that file stands in for a transaction of your database.</summary>
    static Task ProjectAsync(Gateway gateway, string path)
    {
        var (start, balances) = File.Exists(path)
            ? JsonSerializer.Deserialize<ReadModel>(File.ReadAllText(path), Gateway.Json)!
            : new ReadModel(new Cursor(), []);
        return gateway.SubscribeAsync(Prefix, start, async (events, cursor) =>
        {
            foreach (var each in events) balances[each.Stream] = balances.GetValueOrDefault(each.Stream) + Change(each);
            var text = JsonSerializer.Serialize(new ReadModel(cursor, balances), Gateway.Json);
            await WriteAsync($"{path}.new", FileMode.Create, text);
            File.Move($"{path}.new", path, overwrite: true);
        });
    }

    /// <summary>Writes a line for each event, in place of a mail. Its stream and version identify a repeated one.</summary>
    static async Task WorkAsync(Gateway gateway, string group, string path, string after)
    {
        using var stopping = new CancellationTokenSource();
        using var interrupt = PosixSignalRegistration.Create(PosixSignal.SIGINT, Stop);
        using var termination = PosixSignalRegistration.Create(PosixSignal.SIGTERM, Stop);
        try
        {
            await gateway.ConsumeAsync(group, Prefix, after, WriteLetterAsync, stopping.Token);
        }
        catch (OperationCanceledException) when (stopping.IsCancellationRequested)
        {
            // The answers are sent.
        }

        Task WriteLetterAsync(Event each) =>
            WriteAsync(path, FileMode.Append, $"{each.Stream} {each.Version} {Change(each)}\n");

        void Stop(PosixSignalContext signal)
        {
            signal.Cancel = true;
            stopping.Cancel();
        }
    }

    static async Task WriteAsync(string path, FileMode mode, string text)
    {
        await using var file = new FileStream(path, mode, FileAccess.Write);
        await file.WriteAsync(Encoding.UTF8.GetBytes(text));
        file.Flush(flushToDisk: true);
    }

    static string Setting(string name, string otherwise = "") => Environment.GetEnvironmentVariable(name) ?? otherwise;

    static async Task<int> Main(string[] args)
    {
        var url = Setting("GATEWAY", "http://127.0.0.1:7073");
        var gateway = new Gateway(url, Setting("GATEWAY_KEY"), Setting("GATEWAY_CONTEXT"));
        try
        {
            await (args switch
            {
                ["execute"] => ExecuteInputAsync(gateway),
                ["project", var path] => ProjectAsync(gateway, path),
                ["work", var group, var path] => WorkAsync(gateway, group, path, "now"),
                ["work", var group, var path, var after] => WorkAsync(gateway, group, path, after),
                _ => throw new ArgumentException("usage: bank execute | project FILE | work GROUP FILE [AFTER]"),
            });
            return 0;
        }
        catch (Exception error)
        {
            Console.Error.WriteLine(error.Message);
            return 1;
        }
    }
}
