import static java.nio.charset.StandardCharsets.UTF_8;
import static java.nio.file.StandardCopyOption.ATOMIC_MOVE;
import static java.nio.file.StandardOpenOption.APPEND;
import static java.nio.file.StandardOpenOption.CREATE;
import static java.nio.file.StandardOpenOption.SYNC;
import static java.nio.file.StandardOpenOption.TRUNCATE_EXISTING;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;

/**
 * A small service on Rewind's HTTP gateway, with commands, a read model and a worker. See
 * ../README.md.
 */
public final class Bank {
  private static final String PREFIX = "account-";

  /** An event, with the account's balance after it. */
  record Deposited(long cents, long balance) {}

  record ReadModel(Gateway.Cursor cursor, Map<String, Long> balances) {}

  /** The answer to a command that the bank's rules forbid. */
  static final class RejectedException extends RuntimeException {
    RejectedException(String reason) {
      super(reason);
    }
  }

  /**
   * Returns the cents that an event adds to its account. Skipping an unknown type would give a
   * wrong balance.
   */
  static long change(Gateway.Event event) throws IOException {
    return switch (event.type()) {
      case "Deposited" -> event.dataAs(Deposited.class).cents();
      default -> throw new IllegalStateException("unknown type " + event.type());
    };
  }

  /** Returns the events of a command. */
  static List<Gateway.NewEvent> decide(String command, long cents, long balance) {
    switch (command) {
      case "deposit" -> {
        if (cents <= 0 || balance > Long.MAX_VALUE - cents) {
          throw new RejectedException("the amount is out of range");
        }
        return List.of(new Gateway.NewEvent("Deposited", new Deposited(cents, balance + cents)));
      }
      default -> throw new RejectedException("unknown command " + command);
    }
  }

  /** Runs one line of the input, as a handler of your service would run a request. */
  static String execute(Gateway gateway, String line, Instant deadline) throws Exception {
    var words = line.strip().split("\\s+");
    if (words.length != 4) {
      throw new IllegalArgumentException("\"" + line + "\" is not ID COMMAND ACCOUNT CENTS");
    }
    var id = words[0];
    var cents = Long.parseLong(words[3]);
    var balance = new AtomicLong();
    try {
      gateway.execute(
          PREFIX + words[2],
          id,
          deadline,
          event -> balance.addAndGet(change(event)),
          () -> decide(words[1], cents, balance.get()));
      return id + " ok";
    } catch (RejectedException rejection) {
      return id + " rejected: " + rejection.getMessage();
    }
  }

  static void executeInput(Gateway gateway) throws Exception {
    var seconds = Long.parseLong(setting("COMMAND_TIMEOUT", "60"));
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    var output = new PrintStream(System.out, true, UTF_8);
    for (String line; (line = input.readLine()) != null; ) {
      output.println(execute(gateway, line, Instant.now().plusSeconds(seconds)));
    }
  }

  /**
   * Keeps all balances in a file. Replacing that file stands in for a transaction of your database.
   */
  static void project(Gateway gateway, Path path) throws Exception {
    var json = new ObjectMapper();
    var stored =
        Files.exists(path)
            ? json.readValue(path.toFile(), ReadModel.class)
            : new ReadModel(Gateway.Cursor.START, new HashMap<>());
    var balances = stored.balances();
    gateway.subscribe(
        PREFIX,
        stored.cursor(),
        event -> balances.merge(event.stream(), change(event), Long::sum),
        cursor -> {
          var content = json.writeValueAsBytes(new ReadModel(cursor, balances));
          var written =
              Files.write(Path.of(path + ".new"), content, CREATE, TRUNCATE_EXISTING, SYNC);
          Files.move(written, path, ATOMIC_MOVE);
        });
  }

  /**
   * Writes a line for each event, in place of a mail. Its stream and version identify a repeated
   * one.
   */
  static void work(Gateway gateway, String group, Path path, String after) throws Exception {
    var worker = Thread.currentThread();
    Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(worker)));
    try {
      gateway.consume(
          group,
          PREFIX,
          after,
          event -> {
            var line = event.stream() + " " + event.version() + " " + change(event) + "\n";
            Files.writeString(path, line, CREATE, APPEND, SYNC);
          });
    } catch (InterruptedException stopped) {
      // Ctrl-C or SIGTERM is ending the program.
    }
  }

  /** Interrupts a worker, and keeps the program alive until its answers are sent. */
  private static void stop(Thread worker) {
    worker.interrupt();
    try {
      worker.join();
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
    }
  }

  private static String setting(String name, String otherwise) {
    return System.getenv().getOrDefault(name, otherwise);
  }

  public static void main(String[] args) throws Exception {
    var gateway =
        new Gateway(
            setting("GATEWAY", "http://127.0.0.1:7073"),
            setting("GATEWAY_KEY", ""),
            setting("GATEWAY_CONTEXT", ""));
    if (args.length == 1 && args[0].equals("execute")) {
      executeInput(gateway);
    } else if (args.length == 2 && args[0].equals("project")) {
      project(gateway, Path.of(args[1]));
    } else if ((args.length == 3 || args.length == 4) && args[0].equals("work")) {
      work(gateway, args[1], Path.of(args[2]), args.length == 4 ? args[3] : "now");
    } else {
      System.err.println("usage: bank execute | project FILE | work GROUP FILE [AFTER]");
      System.exit(1);
    }
  }
}
