import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** Calls a URL five times a second with a default HttpClient. harness.containers.callers describes the output. */
public class Steady {
    static final long INTERVAL_MS = 200;
    static final Duration TIMEOUT = Duration.ofSeconds(2);
    static final HttpClient CLIENT = HttpClient.newHttpClient();

    static CompletableFuture<String> result(HttpRequest request) {
        return CLIENT.sendAsync(request, BodyHandlers.ofString())
            .orTimeout(TIMEOUT.toMillis(), TimeUnit.MILLISECONDS) // the request's own timeout leaves out the lookup
            .handle((response, error) -> error == null ? response.body().strip() : "error: " + error);
    }

    public static void main(String[] arguments) throws Exception {
        var request = HttpRequest.newBuilder(URI.create(arguments[1]));
        String first = CLIENT.send(request.build(), BodyHandlers.ofString()).body().strip();
        if (!first.equals(System.getenv("FIRST"))) {
            System.err.println(arguments[0] + " began with " + first);
            System.exit(1);
        }
        request.timeout(TIMEOUT);
        for (long dueMs = System.currentTimeMillis(); ; dueMs += INTERVAL_MS) {
            Thread.sleep(Math.max(0, dueMs - System.currentTimeMillis()));
            String prefix = arguments[0] + " " + dueMs + " ";
            result(request.build()).thenAccept(text -> System.out.print(prefix + text + "\n"));
        }
    }
}
