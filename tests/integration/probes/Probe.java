// Look up names as Java programs do (InetAddress; JNDI for SRV), and print one line of JSON for each.
// With `follow:NAME`, look up one name forever and print the result whenever it changes.

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Hashtable;
import java.util.List;
import javax.naming.NameNotFoundException;
import javax.naming.NamingException;
import javax.naming.directory.Attribute;
import javax.naming.directory.InitialDirContext;

public class Probe {
    static List<String> addresses(String name) throws UnknownHostException {
        List<String> records = new ArrayList<>();
        for (InetAddress address : InetAddress.getAllByName(name)) {
            records.add(address.getHostAddress());
        }
        return records;
    }

    static InitialDirContext context() throws NamingException {
        Hashtable<String, String> settings = new Hashtable<>();
        settings.put("java.naming.factory.initial", "com.sun.jndi.dns.DnsContextFactory");
        settings.put("java.naming.provider.url", "dns:");
        return new InitialDirContext(settings);
    }

    // Without a list of attributes, JNDI queries the type ANY in the class ANY.
    static List<String> types(String name) throws NamingException {
        return Collections.list(context().getAttributes(name).getIDs());
    }

    static List<String> services(String name) throws NamingException {
        Attribute answers = context().getAttributes(name, new String[] {"SRV"}).get("SRV");
        List<String> records = new ArrayList<>();
        for (int i = 0; answers != null && i < answers.size(); i++) {
            String[] words = answers.get(i).toString().split(" ");
            records.add(words[3].replaceAll("\\.$", "") + ":" + words[2]);
        }
        return records;
    }

    static void follow(String name) throws InterruptedException {
        for (String before = ""; ; Thread.sleep(50)) {
            String now;
            try {
                now = String.join(" ", addresses(name));
            } catch (UnknownHostException e) {
                now = "not found";
            }
            if (!now.equals(before)) {
                System.out.println(now);
                before = now;
            }
        }
    }

    public static void main(String[] names) throws InterruptedException {
        for (String name : names) {
            if (name.startsWith("follow:")) {
                follow(name.substring(7));
            }
            long start = System.nanoTime();
            List<String> records = List.of();
            String error = "";
            try {
                if (name.startsWith("any:")) {
                    records = types(name.substring(4));
                } else {
                    records = name.startsWith("srv:") ? services(name.substring(4)) : addresses(name);
                }
            } catch (NameNotFoundException e) {
                error = "not found";
            } catch (UnknownHostException e) {
                error = e.getMessage().endsWith("Name or service not known") ? "not found" : e.getMessage();
            } catch (NamingException e) {
                error = e.toString();
            }
            double seconds = (System.nanoTime() - start) / 1e9;
            StringBuilder quoted = new StringBuilder();
            for (String record : records) {
                quoted.append(quoted.length() == 0 ? "" : ", ").append('"').append(record).append('"');
            }
            System.out.printf(
                    java.util.Locale.ROOT,
                    "{\"name\": \"%s\", \"records\": [%s], \"error\": \"%s\", \"seconds\": %.3f}%n",
                    name, quoted, error.replace("\"", "'").replace("\n", " "), seconds);
        }
    }
}
