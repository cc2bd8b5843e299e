package client;

import java.io.IOException;
import java.net.InetAddress;
import java.time.Duration;
import java.util.List;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.http.client.ClientHttpRequestFactoryBuilder;
import org.springframework.boot.restclient.RestTemplateBuilder;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpMethod;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** A service that registers in Eureka, and calls other services by name. */
@SpringBootApplication
public class Client {
    private static final Duration TIMEOUT = Duration.ofSeconds(2);

    @Bean
    @LoadBalanced
    RestTemplate restTemplate(RestTemplateBuilder builder) {
        // With a bounded pool of connections, calls to a frozen provider would queue until they hold every thread.
        return builder.requestFactoryBuilder(ClientHttpRequestFactoryBuilder.simple()).connectTimeout(TIMEOUT).readTimeout(TIMEOUT).build();
    }

    @RestController
    static class Routes {
        private final RestTemplate services;
        private final DiscoveryClient discovery;

        Routes(RestTemplate services, DiscoveryClient discovery) {
            this.services = services;
            this.discovery = discovery;
        }

        @RequestMapping("/")
        String serve() throws IOException {
            return "served by " + InetAddress.getLocalHost().getHostName();
        }

        @RequestMapping("/call/{service}")
        ResponseEntity<String> call(HttpMethod method, @PathVariable String service) {
            try {
                return ResponseEntity.ok(services.exchange("http://" + service + "/", method, null, String.class).getBody());
            } catch (RuntimeException error) {
                return ResponseEntity.status(502).body(error.toString());
            }
        }

        @GetMapping("/instances/{service}")
        List<String> instances(@PathVariable String service) {
            return discovery.getInstances(service).stream().map(instance -> instance.getUri().toString()).sorted().toList();
        }
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Client.class, arguments);
    }
}
