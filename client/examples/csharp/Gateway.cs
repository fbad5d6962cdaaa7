// A client of Rewind's HTTP gateway. It knows nothing of the bank, so copy it as it is.
using System.Net;
using System.Net.Http.Json;
using System.Net.ServerSentEvents;
using System.Net.Sockets;
using System.Security.Cryptography;
using System.Text;
using System.Text.Json;
using Query = System.Collections.Generic.Dictionary<string, string>;

namespace Rewind;

/// <summary>An event to append. If Data were declared as an interface, {} would be stored.</summary>
record NewEvent(string Type, object Data);

/// <summary>A stored event. Only a group's events have a receipt and an attempt.</summary>
record Event(
    string Stream, long Version, string Type, string Id,
    JsonElement Data = default, bool Erased = false, string Receipt = "", int Attempt = 0)
{
    public T DataAs<T>() => Data.Deserialize<T>(Gateway.Json) ?? throw new JsonException("the data is null");
}

/// <summary>A subscriber's place. With Seen, the gateway notices if the cluster has lost events.</summary>
record Cursor(string Checkpoint = "start", string Seen = "");

/// <summary>A refusal by the gateway that a retry would not change.</summary>
class RefusedException(string code, string detail) : Exception($"{code}: {detail}")
{
    public string Code => code;
}

/// <summary>A thread-safe client of a gateway or a load balancer. The key and the context may be empty.</summary>
class Gateway(string url, string key, string context)
{
    // Use these options everywhere. By default, PostAsJsonAsync writes camel case and Deserialize expects Pascal case,
    // so an amount is read as 0, and a property CaughtUp is always false.
    public static readonly JsonSerializerOptions Json = new()
    {
        PropertyNamingPolicy = JsonNamingPolicy.SnakeCaseLower,
        RespectRequiredConstructorParameters = true, // Otherwise a missing field, such as an erased one, is 0.
        MaxDepth = 1100, // At the default of 64, one deeply nested event would make its whole page unreadable.
    };

    // This is longer than the gateway's --timeout, a poll's wait, and the pause between heartbeats.
    static readonly TimeSpan SilenceMax = TimeSpan.FromSeconds(30);

    // A worker that stops tries for this long to send its last answers.
    static readonly TimeSpan StopMax = TimeSpan.FromSeconds(10);

    // A redirection would turn a POST into a GET.
    static readonly HttpClient Client = new(new SocketsHttpHandler { AllowAutoRedirect = false });

    record Page(Event[] Events, bool More = false, string Checkpoint = "", string Seen = "");

    record AppendResult(long Version);

    record Problem(int Status, string Code, string Detail)
    {
        public Exception ToException() =>
            Status >= 500 || Code == "WrongGateway" ? new IOException(Detail) : new RefusedException(Code, Detail);
    }

    /// <summary>
    /// Runs a command. It passes the stream's events to evolve, and appends the events that decide returns.
    /// If another writer was faster, it reads on and calls decide again, so decide must have no side effects.
    /// After an exception the events may be stored or not. Repeat the command with the same ID: it takes effect once.
    /// </summary>
    public async Task ExecuteAsync(
        string stream, string id, Action<Event> evolve, Func<NewEvent[]> decide, CancellationToken token)
    {
        var (commandKey, version) = (CommandKey(stream, id), 0L);
        while (true)
        {
            var page = await CallAsync<Page>("read", new() { ["stream"] = stream, ["after"] = $"{version}" }, null, token);
            foreach (var each in page.Events)
            {
                if (each.Id.StartsWith(commandKey, StringComparison.Ordinal)) return;
                // An imported stream has no other sign that its beginning is missing.
                if (each.Type == "$deleted" || (each.Type == "$truncated" && $"{each.Data}" != """{"before":1}"""))
                    throw new InvalidDataException($"events of {stream} were deleted");
                if (ShouldDeliver(each)) evolve(each);
                version = each.Version; // Skipped events count too.
            }
            if (page.More) continue;
            var decided = decide();
            if (decided.Length == 0) return;
            var events = decided.Select((each, index) =>
                new { Id = $"{commandKey}{index:x4}{decided.Length:x4}", each.Type, each.Data });
            try
            {
                // If you send any_version instead, add idempotent, because CallAsync repeats requests.
                await CallAsync<AppendResult>("append", [], new { stream, expected = version, events }, token);
                return;
            }
            catch (RefusedException refusal) when (refusal.Code == "WrongExpectedVersion") { }
        }
    }

    /// <summary>Returns the text with which the IDs of a command's events begin, in every language.</summary>
    static string CommandKey(string stream, string id)
    {
        if (id == "" || id == Guid.Empty.ToString()) // That is the value of new Guid(). Use Guid.NewGuid().
            throw new ArgumentException("a command's ID must be neither empty nor the nil UUID");
        var text = $"{stream.EnumerateRunes().Count()}:{stream}{id.EnumerateRunes().Count()}:{id}";
        var hash = SHA256.HashData(Encoding.UTF8.GetBytes(text));
        hash[6] = (byte)(0x80 | (hash[6] & 0x0f));
        hash[8] = (byte)(0x80 | (hash[8] & 0x3f));
        return new Guid(hash.AsSpan(0, 16), bigEndian: true).ToString()[..28];
    }

    /// <summary>
    /// Follows the streams with a prefix, through any outage. For each page it calls commit, which must apply the
    /// events and store the cursor in one transaction. An exception of commit ends it.
    /// </summary>
    public Task SubscribeAsync(
        string prefix, Cursor cursor, Func<Event[], Cursor, Task> commit, CancellationToken token = default) =>
        RetryAsync<Page>(async silence =>
        {
            var query = new Query { ["prefix"] = prefix, ["after"] = cursor.Checkpoint, ["seen"] = cursor.Seen };
            using var response = await SendAsync("subscribe", query, null, silence.Token);
            var parser = SseParser.Create(await response.Content.ReadAsStreamAsync(silence.Token));
            await foreach (var message in parser.EnumerateAsync(silence.Token))
            {
                if (message.EventType == "problem")
                    throw JsonSerializer.Deserialize<Problem>(message.Data, Json)!.ToException();
                silence.CancelAfter(Timeout.InfiniteTimeSpan);
                var page = JsonSerializer.Deserialize<Page>(message.Data, Json)!;
                var next = new Cursor(page.Checkpoint, page.Seen);
                try
                {
                    if (next != cursor) await commit([.. page.Events.Where(ShouldDeliver)], next);
                }
                catch (Exception error) when (IsTransient(error)) // A retry would apply the page twice.
                {
                    throw new InvalidOperationException($"the commit failed: {error.Message}", error);
                }
                cursor = next;
                silence.CancelAfter(SilenceMax);
            }
            throw new IOException("the subscription has ended");
        }, token);

    /// <summary>
    /// Works in a group, through any outage, until token is cancelled. Each event is handled at least once. If handle
    /// throws, the event comes again after 2, 4, 8 ... 300 s. After 20 attempts, which take about an hour, it is parked
    /// until <c>rewind group replay</c>.
    /// A new group starts at after: "now" for a mailer, or "start" for all of history. An existing group ignores it.
    /// At a cancellation, it finishes the current event and sends its answers, so that no handled event comes again.
    /// </summary>
    public async Task ConsumeAsync(
        string group, string prefix, string after, Func<Event, Task> handle, CancellationToken token = default)
    {
        var query = new Query { ["group"] = group, ["prefix"] = prefix, ["after"] = after, ["max_attempts"] = "20" };
        // The lease is in seconds, and must suffice for all events of a page.
        (query["limit"], query["lease"]) = ("10", "30");
        List<object> ack = [], nack = [], release = [];
        try
        {
            while (true)
            {
                token.ThrowIfCancellationRequested();
                var page = await CallAsync<Page>("poll", query, new { ack, nack, release }, token);
                if (page.Seen != "") query["seen"] = page.Seen;
                (ack, nack) = ([], []);
                foreach (var each in page.Events)
                {
                    if (token.IsCancellationRequested)
                    {
                        release.Add(each.Receipt);
                        continue;
                    }
                    try
                    {
                        if (ShouldDeliver(each)) await handle(each);
                        ack.Add(each.Receipt);
                    }
                    catch (Exception error)
                    {
                        Console.Error.WriteLine($"attempt {each.Attempt} failed: {error.Message}");
                        nack.Add(new { each.Receipt, RetryAfter = (int)Math.Min(Math.Pow(2, each.Attempt), 300) });
                    }
                }
            }
        }
        catch (OperationCanceledException) when (ack.Count + nack.Count + release.Count > 0)
        {
            // The answers may not have arrived, and sending them twice does no harm.
            using var deadline = new CancellationTokenSource(StopMax);
            query["limit"] = "0";
            try
            {
                await CallAsync<Page>("poll", query, new { ack, nack, release }, deadline.Token);
            }
            catch (OperationCanceledException error)
            {
                throw new TimeoutException("the last answers were not accepted, so handled events may come again", error);
            }
            throw;
        }
    }

    /// <summary>Skips Rewind's own events, which are tombstones and timers, and refuses erased ones.</summary>
    static bool ShouldDeliver(Event stored)
    {
        if (stored.Type.StartsWith('$')) return false;
        if (stored.Erased) throw new InvalidDataException($"event {stored.Version} of {stored.Stream} is erased");
        return true;
    }

    /// <summary>Sends the same request until the gateway has answered it.</summary>
    Task<T> CallAsync<T>(string route, Query query, object? fields, CancellationToken token)
    {
        var content = fields is null ? null : JsonSerializer.Serialize(fields, Json);
        return RetryAsync(async silence =>
        {
            using var response = await SendAsync(route, query, content, silence.Token);
            return (await response.Content.ReadFromJsonAsync<T>(Json, silence.Token))!;
        }, token);
    }

    /// <summary>Repeats an attempt until it succeeds, the gateway refuses it for good, or token is cancelled.</summary>
    static async Task<T> RetryAsync<T>(Func<CancellationTokenSource, Task<T>> attempt, CancellationToken token)
    {
        while (true)
        {
            using var silence = CancellationTokenSource.CreateLinkedTokenSource(token);
            silence.CancelAfter(SilenceMax);
            try
            {
                return await attempt(silence);
            }
            catch (Exception error) when (IsTransient(error))
            {
                await Task.Delay(Random.Shared.Next(1000), token);
                Console.Error.WriteLine($"retrying: {error.Message}");
            }
        }
    }

    static bool IsTransient(Exception error) =>
        error is HttpRequestException or IOException or SocketException or JsonException or OperationCanceledException;

    async Task<HttpResponseMessage> SendAsync(string route, Query query, string? content, CancellationToken token)
    {
        if (context != "") query["context"] = context;
        // Unescaped, a name with a + or a # would read another stream. Write a flag as "true": $"{true}" is "True".
        var text = string.Join('&', query.Select(each => $"{each.Key}={Uri.EscapeDataString(each.Value)}"));
        var method = content is null ? HttpMethod.Get : HttpMethod.Post;
        using var request = new HttpRequestMessage(method, $"{url.TrimEnd('/')}/v1/{route}?{text}");
        // Without the media type, StringContent is text/plain, which the gateway refuses.
        if (content is not null) request.Content = new StringContent(content, Encoding.UTF8, "application/json");
        if (key != "") request.Headers.Authorization = new("Bearer", key.Trim());
        // A plain GetAsync waits for the whole body, so a subscription would deliver nothing.
        var response = await Client.SendAsync(request, HttpCompletionOption.ResponseHeadersRead, token);
        if (response.StatusCode == HttpStatusCode.OK) return response;
        using (response)
        {
            if (response.Content.Headers.ContentType?.MediaType != "application/problem+json")
                throw new IOException($"a proxy has answered {response.StatusCode}");
            throw (await response.Content.ReadFromJsonAsync<Problem>(Json, token))!.ToException();
        }
    }
}
