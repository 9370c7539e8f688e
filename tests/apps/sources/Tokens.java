import static java.nio.channels.FileChannel.MapMode.READ_WRITE;
import static java.nio.file.StandardOpenOption.READ;
import static java.nio.file.StandardOpenOption.WRITE;

import java.nio.MappedByteBuffer;
import java.nio.channels.FileChannel;
import java.nio.channels.FileLock;
import java.nio.file.Path;
import java.util.Scanner;

/**
 * Adds each line of the input to a file, through mappings and under a lock, and answers "ok" or the error.
 * The first record has the number of the others, and stays mapped.
 * With a second argument, it also answers "ok" while it holds the lock, and waits for another line.
 */
public class Tokens {
    static final int RECORD_SIZE = 1024;

    public static void main(String[] arguments) {
        try (FileChannel file = FileChannel.open(Path.of(arguments[0]), READ, WRITE)) {
            MappedByteBuffer header = file.map(READ_WRITE, 0, RECORD_SIZE);
            for (Scanner lines = new Scanner(System.in); lines.hasNextLine(); ) {
                byte[] token = String.format("%-" + RECORD_SIZE + "s", lines.nextLine()).getBytes();
                try (FileLock lock = file.lock()) {
                    long count = header.getLong(0) + 1;
                    MappedByteBuffer record = file.map(READ_WRITE, count * RECORD_SIZE, RECORD_SIZE);
                    if (arguments.length > 1) {
                        System.out.println("ok");
                        lines.nextLine();
                    }
                    record.put(token);
                    record.force();
                    header.putLong(0, count);
                    header.force();
                }
                System.out.println("ok");
            }
        } catch (Exception | InternalError error) {
            System.out.println(error);
        }
    }
}
