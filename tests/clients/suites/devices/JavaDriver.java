import java.net.URI;
import java.nio.charset.StandardCharsets;

/** What the drivers of the Java libraries share. __init__.py describes the arguments. */
abstract class JavaDriver {
    private static final long SLEEP_MS = 200;

    /** Returns once the client has subscribed. The library's threads then call {@link #handle}. */
    abstract void subscribe(URI url, String clientId, boolean isClean) throws Exception;

    abstract void wake(URI url, String clientId, int number) throws Exception;

    void run(String[] arguments) throws Exception {
        URI url = URI.create(arguments[1]);
        String clientId = arguments[2];

        if (arguments[0].equals("receive")) {
            subscribe(url, clientId, arguments[3].equals("clean"));
            System.out.println("{\"subscribed\": true}");
            Thread.sleep(Long.MAX_VALUE);
        } else {
            for (int number = 0; number < Integer.parseInt(arguments[3]); number++) {
                wake(url, clientId, number);
                Thread.sleep(SLEEP_MS);
            }
            System.exit(0);
        }
    }

    static void handle(byte[] command) {
        String[] words = new String(command, StandardCharsets.UTF_8).split(" ");
        try {
            Thread.sleep(Long.parseLong(words[1]));
        } catch (InterruptedException interrupted) {
            exit(interrupted);
        }
        System.out.println("{\"handled\": " + words[0] + "}");
    }

    static byte[] reading(int number) {
        return Integer.toString(number).getBytes(StandardCharsets.UTF_8);
    }

    static void exit(Throwable cause) {
        System.err.println(cause);
        System.exit(1);
    }
}
